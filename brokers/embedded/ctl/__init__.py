"""Equivalents of RabbitMQ's command line tools, with the same output and exit codes.

See docs/reference/rabbitmqctl.md.
Health checks run them every few seconds, so this package imports neither Django nor the node, and talks directly
to the control API. ``main`` parses the command line, and ``commands`` contains one function per command.
"""
