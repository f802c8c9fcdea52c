"""AMQP 0-9-1: frames, methods, connection and channel state machines.

Terms used in this package:

- driver: the code that owns a client's socket and feeds its bytes to a ``Connection``.
- route: the exchange name and routing key of a message, still encoded as in ``basic.publish``.
- target: the object that publishes to the queues that a route currently resolves to.
- position: the sequence number of a message in its queue. Unlike a delivery tag, it is the same for all clients.
- fast path: the handling of ordinary publishes and acks directly in ``scanner``, without decoding the method.
- time slice: the part of an event loop iteration that client input may use (``core.pacing.TimeSlice``).
"""
