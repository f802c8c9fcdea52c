"""Continuous archiving of the Raft logs of all queues, for point-in-time recovery.

- Round: one pass of the archiver, about every two seconds. It copies the new log entries of all queues.
- Frame: consecutive log entries of one queue, compressed and encrypted together.
- Chunk file: the frames of one round, or of several merged rounds.
- Segment: a signed manifest file that lists up to 64 rounds. It is unrelated to the broker's log segments.
- Head: the signed file that identifies the last round.
- Base snapshot: a full copy of a queue at one log index. Recovery replays the later entries onto it.
- Track: the archive's record of one queue: the last archived log index and the base snapshot.
- Timeline: the rounds of one history of the cluster. A rollback or a forced recovery starts the next one.
- Gap: a time range that the archive does not cover, for one queue or for all.

See ``docs/guides/backups.md`` for the guarantees and ``docs/design/recovery.md#archive`` for the rationale.
"""
