"""Prometheus metrics with the names of RabbitMQ's exporter.

``nodes``, ``queues`` and ``objects`` declare the metrics, and ``exporter`` assigns them to the endpoints.
``scrape`` supplies the objects of one node, and ``monitoring.prometheus`` those of whole clusters.
"""
