"""Views for nodes, replicas and leadership."""
