"""STOMP 1.0 to 1.2 with RabbitMQ's extensions, as a front end of ``amqp.translation``. See docs/guides/stomp.md.

Start reading in ``front_end``.
"""
