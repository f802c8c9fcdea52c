"""The components of a node: scheduler, AMQP listeners, peer links and queue replicas.

``brokers.embedded.engine`` defines the terms used here, such as group, position, link, turn and tick.
"""
