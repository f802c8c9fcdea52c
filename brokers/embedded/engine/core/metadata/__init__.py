"""The metadata state machine: virtual hosts, users, permissions, topology and policies.

Terms used in this package:

- command: a JSON object in the log of the metadata Raft group, which every node applies.
- boot ID: a random number that identifies one process lifetime of a node.
- group: the number of a queue's Raft group. It is never reused, so it also identifies one declaration of the queue.
- transient queue: a queue that is not replicated, and exists only in the memory of its *home* node.
- format: the version of the peer protocol and of the stored data that all nodes of the cluster support.
"""
