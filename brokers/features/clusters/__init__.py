"""The cluster overview, cluster-wide search, saved views and cluster settings."""
