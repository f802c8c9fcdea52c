"""The components of a node: scheduler, AMQP listeners, peer connections and queue replicas.

The glossary in ``docs/internals/architecture.md`` defines the terms used here.
"""
