"""The operation log: pages that list, show and control running and finished operations."""
