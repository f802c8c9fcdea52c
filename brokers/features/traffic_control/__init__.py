"""Pausing and resuming queues, and the pages of their delivery restrictions. See docs/traffic-control.md."""
