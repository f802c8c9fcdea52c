"""Shell commands for the user that differ between a checkout and an installed wheel.

The other machines of a cluster are assumed to be installed in the same way as this one.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from django.conf import settings

SYSTEMD_UNIT: Final = Path("/etc/systemd/system/mqconsole-cluster.service")
_WHEEL_COMMANDS: Final = {"make run": "mqconsole run", "make nodes": "mqconsole cluster run"}


def is_container() -> bool:
    """Return whether the console runs in the container image."""
    return settings.IS_CONTAINER


def format_join_command(invitation: str) -> str:
    """Return the command that makes another machine join the cluster."""
    if settings.IS_CHECKOUT:
        return f"make nodes JOIN={invitation}"
    return f"mqconsole cluster run --join {invitation}"


def format_upgrade_command(version: str, make_command: str, build: str) -> str:
    """Return the command that installs ``version`` (empty: a newer one) and starts the machine again.

    ``make_command`` is the command that starts the machine in a checkout: "make run" or "make nodes".
    """
    if SYSTEMD_UNIT.exists():
        return f"systemctl stop {SYSTEMD_UNIT.stem}  # then follow 'Upgrade' in docs/guides/production.md"
    release, _, commit = version.partition("+")
    if settings.IS_CHECKOUT:
        update = f"git fetch && git reset --keep {commit}" if commit else "git pull"
        return f"{update} && {make_command}"
    tags = "cp*linux*" if build == "compiled" else "py3-none-any"
    wheel = f"./mqconsole-{release or 'VERSION'}-{tags}.whl"
    return f"pip install {wheel} && {_WHEEL_COMMANDS[make_command]}"
