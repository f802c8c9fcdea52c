"""The on-disk write-ahead log, shared by all Raft groups of a node.

The log is a sequence of *segments* (files). A segment holds *batches* (one write and one fsync each) of
*records*: Raft entries, hard states (term and vote), snapshots and markers. A *span* or *run* is a range of
consecutive entries of one group in one segment. A group's *image* is the state from which Raft restarts. A
segment is *lossy* if corruption has destroyed records whose identity is unknown.

- ``log``, ``errors``: the public interface.
- ``format``: the byte layout of records and segments. ``table``, ``sidecar``: segment indexes.
- ``catalog``, ``groups``, ``segment``: in-memory state. ``reading``, ``view``: reads from the cache or disk.
- ``id_index``: the files with which a message is found by its identifier.
- ``writer``, ``batch``: group commit. ``files``, ``disk``: file creation, fsync ordering and system calls.
- ``recovery``, ``scan``, ``losses``: rebuild group state and distinguish a torn tail from corruption.
- ``copies``, ``repair``: a second copy of everything but messages, verification, and repair of single records.
- ``lineage``, ``sync_marker``: detect a log that was lost or replaced by an older copy.
- ``reclaim``, ``compact``, ``rewrite``, ``deleted_files``: free disk space.
- ``reserve``: keep the log writable on a full disk.
"""
