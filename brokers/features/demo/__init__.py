"""The demo: a small online shop that sends real AMQP traffic through its own virtual host.

``shop`` contains the applications and ``traffic`` keeps them running. The operations that start and stop the demo
are in ``brokers.features.demo.operations``. See docs/getting-started/demo.md.
"""
