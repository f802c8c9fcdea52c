"""Finds this machine's node processes by their command lines.

PID files are avoided, because they cannot be written on a full disk and they outlive a killed node.
"""

from __future__ import annotations

import os
from pathlib import Path


def running_nodes(home: Path) -> dict[str, int]:
    """Return the PIDs, by name, of the running nodes whose data is under ``home``."""
    pids = {}
    for folder in Path("/proc").glob("[0-9]*"):
        name = node_name(home, int(folder.name))
        if name is not None:
            pids[name] = int(folder.name)
    return pids


def node_name(home: Path, pid: int) -> str | None:
    """Return the name of the node under ``home`` that runs as ``pid``, or None if there is none."""
    try:
        arguments = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
    except OSError:
        return None
    if b"brokers.embedded.engine.node_main" not in arguments:
        return None
    if Path(os.fsdecode(_option_value(arguments, b"--home"))).resolve() != home.resolve():
        return None
    return os.fsdecode(_option_value(arguments, b"--name"))


def _option_value(arguments: list[bytes], option: bytes) -> bytes:
    return arguments[arguments.index(option) + 1] if option in arguments[:-1] else b""
