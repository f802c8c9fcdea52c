"""The reverse proxy that serves the console on the management port (docs/design/protocols.md#management-api)."""
