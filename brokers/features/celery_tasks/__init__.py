"""Celery task events: statistics by task name, failed tasks and their retry. See docs/guides/celery.md."""
