"""Replication to a standby site. See docs/design/recovery.md#standby-site.

``roles`` changes the role of a site. On the primary, ``source`` serves the logs. On the standby, ``follower`` polls
them in rounds, ``definitions`` and ``base_snapshot`` copy the rest, and ``queues`` appends the entries.
"""
