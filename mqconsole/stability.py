"""Decide which names are stable, by the rule of docs/reference/stability.md. This needs a checkout.

A name is a line of a release's ``names.txt``, such as "variable MQ_NODES" or "command backup create --json".
"""

from __future__ import annotations

import re
from functools import cache
from typing import Final

from brokers.system.environment import VARIABLES
from mqconsole.paths import SOURCE_ROOT

GUIDES: Final = (
    "README.md",
    "docs/getting-started/*.md",
    "docs/guides/*.md",
    "docs/runbooks/*.md",
    "deploy/*.yaml",
    "deploy/*.env",
    "deploy/grafana/*",
    "deploy/prometheus/*",
    "deploy/systemd/*",
    "docs/reference/stability.md",
)
PREVIEW_FEATURES: Final = re.compile(
    r"standby|metric (mqconsole_)?site_|active-site|^command adopt| join_cluster$|^rest .*/(diagnosis|readiness)$",
    re.IGNORECASE,
)
COMMON_OPTIONS: Final = ("accept-risk", "cluster", "data", "dry-run", "json", "reason", "vhost")
UNFILTERED_RELEASES: Final = ("0.9.0", "1.0.0rc1")
"""These releases stored all their names. Later ones store only the stable names."""


def is_stable(name: str) -> bool:
    if name in _read_frozen_names():
        return True
    if PREVIEW_FEATURES.search(name):
        return False
    match name.split():
        case ["variable", variable]:
            return not (variable in VARIABLES and VARIABLES[variable].is_internal) and bool(
                _find_guides(variable)
            )
        case ["command", *_]:
            command, _, option = name.removeprefix("command ").partition(" --")
            guides = _find_guides(f"mqconsole {command}")
            return bool(guides if option in ("", *COMMON_OPTIONS) else guides & _find_guides(f"--{option}"))
        case ["metric", metric, _] if metric.startswith("mqconsole_"):
            return bool(_find_guides(metric) or _find_guides(f"{metric}_bucket"))
        case ["stored-metric", metric]:
            return bool(_find_guides(f"`{metric}`"))
    return True  # The guides recommend the REST API and RabbitMQ's interfaces as a whole.


@cache
def _find_guides(term: str) -> frozenset[str]:
    pattern = re.compile(rf"{re.escape(term)}(?![\w-])(?<![\w-]{re.escape(term)})")
    return frozenset(filter(pattern.search, _read_guides()))


@cache
def _read_guides() -> list[str]:
    # A command can continue on the next line, or be a list in YAML.
    paths = (path for pattern in GUIDES for path in SOURCE_ROOT.glob(pattern))
    return [re.sub(r'[\s",]+', " ", path.read_text("utf-8")) for path in paths]


@cache
def _read_frozen_names() -> set[str]:
    """Return the names that were released as stable, so that an edit of a guide cannot withdraw them."""
    return {
        name
        for path in SOURCE_ROOT.glob("tests/data/releases/*/names.txt")
        if path.parent.name not in UNFILTERED_RELEASES
        for name in path.read_text("utf-8").splitlines()
    }
