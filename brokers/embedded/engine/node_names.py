"""Chooses the name of a node on a machine that joins through ``MQ_PEERS``."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from brokers.embedded.engine.config import IMPORTED_DEFINITIONS, REPORT_KINDS
from brokers.embedded.engine.credentials import Credential
from brokers.embedded.engine.hosts import is_ip_address

_FILE_NAMES: Final = frozenset({IMPORTED_DEFINITIONS, *REPORT_KINDS, *Credential})
"""A node's data directory has the node's name, and is next to these files."""


def numbered_name(node_id: int) -> str:
    return f"node{node_id}"


def name_for_host(host: str, node_id: int, taken: Collection[str]) -> str:
    """Choose a node's name: the first DNS label of ``host``, or ``node<ID>`` if that is taken or unsuitable."""
    label = host.partition(".")[0]
    numbered = re.fullmatch(r"node([0-9]+)", label)
    # A later node may need its numbered name.
    is_reserved = label in _FILE_NAMES or (numbered is not None and int(numbered[1]) > node_id)
    return numbered_name(node_id) if is_ip_address(host) or is_reserved or label in taken else label
