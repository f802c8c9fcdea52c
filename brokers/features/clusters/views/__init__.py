"""Views for the cluster overview, search and cluster settings."""
