"""Cluster components of a node: peer links, replication, membership and recovery."""
