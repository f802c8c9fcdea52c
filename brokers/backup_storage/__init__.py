"""The files of backups and archives, and the stores that hold them. The console and the archiver both use it.

- Store: the folder or S3 bucket that holds the backups.
- Manifest: the signed list of a backup's files. It is written last.
- Cut: the point in time that a backup captures, and the choice of messages that follows from it.
- Position: the sequence number of a message in its queue. ``runs`` are ranges [first, end) of positions.
- Message block: consecutive messages with one timestamp, encoded together.
- Part: one compressed file with about 32 MiB of message blocks of one queue.
- Settled: acknowledged or otherwise removed from the queue.
- History: on RabbitMQ, a stream that receives a copy of a queue's messages. It is backed up instead of the queue.

See ``docs/guides/backups.md`` for the guarantees and the format.
"""
