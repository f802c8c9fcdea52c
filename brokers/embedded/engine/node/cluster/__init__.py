"""Cluster components of a node: peer connections, replication, membership and recovery."""
