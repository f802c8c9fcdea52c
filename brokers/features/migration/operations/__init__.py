"""The operations of a migration from RabbitMQ."""
