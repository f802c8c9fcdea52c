"""RabbitMQ's management HTTP API for the embedded cluster (docs/reference/management-api.md).

One process per machine serves it, so that encoding large responses never delays a node's event loop. Handlers in
``resources`` are plain functions from a ``Request`` to a ``Response``; only ``asgi`` and ``server`` know the web
server. This package does not import Django, and runs without the console.
"""

PROCESS_NAME = "http-api"
"""The name of the process in log files and in the supervisor's messages."""
