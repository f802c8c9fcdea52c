"""The session protocol between a queue's leader and the nodes that serve its clients.

Terms used in this package:

- link: the proxy for one queue on one node (``QueueLink``). The leader may be on the same node.
- position: the sequence number of a message in its queue. A run is a range ``[first, end)`` of positions.
- settle: acknowledge, reject or requeue a delivery.
- holder: a consumer that gets no more deliveries but still has unacked messages (a canceled consumer, or a
  channel that used ``basic.get``).
- origin, serial: the ID of a publishing link and the number of its batch, used to detect retransmissions.
- session: the exchange of messages between one link and one leader. It starts with a handshake, in which the leader
  sends ``Hello`` and the link resends its consumers and everything that is not committed yet.
- credit: the number of messages and bytes that the leader may still send to a consumer.
- reader: a consumer with ``x-stream-offset``, which reads messages without removing them.

See ``core.queue`` for the terms of the replicated state. Work per event loop iteration is bounded, so that no queue
starves the others.
"""
