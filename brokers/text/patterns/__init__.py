"""Matches the patterns that users supply, with bounded time and memory (decision 0119).

Never pass such a pattern to ``re`` or ``fnmatch``: neither limits its work.
"""
