"""Node maintenance, cluster membership, replicas and queue leadership."""
