"""The operations on Celery tasks. See docs/design/messages.md#celery-tasks."""
