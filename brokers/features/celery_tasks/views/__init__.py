"""The pages and dialogs for Celery tasks and workers."""
