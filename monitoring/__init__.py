"""Time series, alerts, notifications, Prometheus metrics and live page updates.

Terms used throughout this app:

subject
    The object that a metric or an alert is about: a cluster, node, queue or console service.
collector
    The service that stores the metrics of all clusters.
watcher
    The service that evaluates alert rules and sends notifications. It is unrelated to
    ``ClusterWatcher``, the thread that follows one cluster's live state.
home cluster
    The cluster that the console's own Celery tasks use as their broker.
activity feed
    The operations, events, alerts and notifications in the database that live pages display.
"""
