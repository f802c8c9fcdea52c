"""Migrating a live RabbitMQ cluster to the embedded cluster: assess, prepare, migrate each virtual host, finish.

The operations belong to the RabbitMQ cluster. The state of a migration is derived from the two clusters and from
the operation log, and every step is idempotent, so repeating a step resumes it.
"""
