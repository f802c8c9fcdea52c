"""The watcher: the service that evaluates alert rules and sends notifications.

It runs both Celery tasks in its own threads, because their messages would depend on the cluster that they
monitor (docs/design/monitoring.md#alerts-and-notifications).
"""
