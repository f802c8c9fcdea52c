"""Tests of the migration from RabbitMQ."""
