"""Listing, declaring, purging and deleting queues."""
