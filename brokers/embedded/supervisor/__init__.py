"""Start, monitor and stop one machine's processes: the nodes and, optionally, the console.

See docs/decisions/0010-supervision.md for why this does not use an existing supervisor.
"""
