"""The operations on Celery tasks. See docs/decisions/0168-tasks-from-messages.md."""
