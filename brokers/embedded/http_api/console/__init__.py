"""The reverse proxy that serves the console on the management port (docs/decisions/0093)."""
