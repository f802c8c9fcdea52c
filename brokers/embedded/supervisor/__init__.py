"""Start, monitor and stop one machine's processes: the nodes and, optionally, the console.

See docs/design/deployment.md#supervisor for why this does not use an existing supervisor.
"""
