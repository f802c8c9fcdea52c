"""Views for queues."""
