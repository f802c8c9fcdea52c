"""Pausing and resuming queues, and the pages of their delivery restrictions. See docs/guides/traffic-control.md."""
