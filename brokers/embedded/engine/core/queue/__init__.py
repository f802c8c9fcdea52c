"""The replicated queue state machine, its log entries and message dispatch.

Terms used in this package:

- position: the sequence number of a message in its queue. It never changes and is the same on all replicas.
- run: a half-open range ``[first, end)`` of consecutive positions (``entries.Run``).
- batch: the messages that one node publishes to one queue together. A batch becomes one Raft log entry.
- origin, serial: the ID of a batch's sender and the batch's sequence number, which detect retransmissions.
- settle: remove a message from the queue by an ack, a rejection, expiry, a purge or overflow.
- watermark: a committed position. Only messages below it may be delivered, so a new leader knows which messages
  may have been delivered before.
- parked: withheld from delivery until a retry is due or a new delivery count is committed.
- scheduled: withheld from its first delivery until the time in the queue's due header.
- dying: waiting to be dead-lettered. The message stays in the queue until its dead letter is confirmed.
- moved: rewritten at the end of the log by compaction, with the same position.
- gate: decides how many messages may be delivered (pause, rate limit, circuit breaker).
- message group: the messages with the same value of the queue's group header. Not related to a Raft group.
- journal: log entries that record deliveries and outcomes for message traces.
"""
