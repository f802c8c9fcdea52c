"""Client-facing components of a node: AMQP listeners, TLS, authentication and publishing."""
