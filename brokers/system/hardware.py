"""Identifies this machine and its disks, in the same way for nodes and the console."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

BOOT_ID_PATH: Final = Path("/proc/sys/kernel/random/boot_id")
BLOCK_DEVICES: Final = Path("/sys/dev/block")


def machine_boot_id() -> int:
    """Return an ID for the current boot of the machine, or 0 if it is not available."""
    try:
        return int(BOOT_ID_PATH.read_text(encoding="ascii").replace("-", ""), 16) >> 65
    except OSError, ValueError:
        return 0


def device_number(path: Path) -> str:
    """Return the ``major:minor`` of the file system on which ``path`` is, or would be created. Raises OSError."""
    path = Path(os.path.realpath(path))
    device = next(folder for folder in (path, *path.parents) if folder.exists()).stat().st_dev
    return f"{os.major(device)}:{os.minor(device)}"


def disk_name(path: Path) -> str:
    """Return the kernel's name of the disk under ``path``, such as ``sda``, or an empty string if it is unknown."""
    device = Path(os.path.realpath(BLOCK_DEVICES / device_number(path)))
    # Logical volumes, loop devices and overlays can be on any disk of the machine.
    if "virtual" in device.parts or not os.path.exists(device):
        return ""
    return device.parent.name if os.path.exists(device / "partition") else device.name
