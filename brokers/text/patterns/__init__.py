"""Matches the patterns that users supply, with bounded time and memory (docs/design/scheduling.md#untrusted-input).

Never pass such a pattern to ``re`` or ``fnmatch``: neither limits its work.
"""
