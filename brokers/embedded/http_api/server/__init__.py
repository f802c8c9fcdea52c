"""The process that serves the management API and the Prometheus metrics of a machine's nodes.

See docs/design/protocols.md#management-api.
"""
