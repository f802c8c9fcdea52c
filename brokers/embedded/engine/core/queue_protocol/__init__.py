"""The queue protocol between a queue's leader and the nodes that serve its clients.

Terms used in this package:

- proxy: the stand-in for one queue on one node (``QueueProxy``). The leader may be on the same node.
- position: the sequence number of a message in its queue. A run is a range ``[first, end)`` of positions.
- settle: acknowledge, reject or requeue a delivery.
- holder: a consumer that gets no more deliveries but still has unacked messages (a canceled consumer, or a
  channel that used ``basic.get``).
- origin, serial: the ID of a publishing proxy and the number of its batch, used to detect retransmissions.
- handshake: a new leader sends ``Hello``, and the proxy resends its consumers and everything that is not committed.
- credit: the number of messages and bytes that the leader may still send to a consumer.
- reader: a consumer with ``x-stream-offset``, which reads messages without removing them.

See ``core.queue`` for the terms of the replicated state. Work per event loop iteration is bounded, so that no queue
starves the others.
"""
