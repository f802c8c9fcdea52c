"""Multi-Raft: the Raft consensus protocol for many groups on one node, without I/O.

Terms used in this package, in addition to those of the Raft paper:

- driver: the node's event loop, which passes events to ``MultiRaft`` and performs the I/O that ``Ready`` requests.
- boot ID: a random number that identifies one process lifetime of a node.
- claim: a node's statement that it leads a group in a term. Heartbeats carry a digest of the sender's claims.
- write batch, token: the records of one ``Ready`` and their sequence number. They become durable together.
- term run: consecutive log entries with the same term, stored as ``(first index, term)``.
- damaged: a member whose disk has lost acknowledged data. It does not vote until a leader has repaired its log.
"""
