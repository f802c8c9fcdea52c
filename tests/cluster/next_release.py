"""A synthetic next release, whose format adds a queue entry kind and a peer message.

Its nodes keep trying to use both, so only the format checks protect the nodes of this release, which cannot read
them.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Final

from brokers.embedded.supervisor.child import PROJECT_ROOT

_PRELUDE: Final = """
import functools, logging
from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
_log_once = functools.cache(logging.getLogger(__name__).warning)
"""
_ADDITIONS: Final = {
    "core/queue/entries.py": """
NOTE = max(SINCE_FORMATS) + 1
SINCE_FORMATS[NOTE] = NEWEST_FORMAT
""",
    "core/queue/state.py": """
def _apply(self, index, payload, apply=QueueState._apply_change):
    if payload[0] == entries.NOTE:
        _log_once("applied the new entry")
        payload = entries.encode_watermark(0)
    return apply(self, index, payload)
QueueState._apply_change = _apply
""",
    "core/queue_protocol/messages.py": """
class Note(PeerMessage, frozen=True, tag=127):
    SINCE_FORMAT = NEWEST_FORMAT
    group: int
Message |= Note
""",
    "core/queue_protocol/codec.py": """
def decode(data, rest=b"", decode=decode):
    messages = decode(data, rest)
    if m.Note(0) in messages:
        _log_once("received the new message")
    return [message for message in messages if message != m.Note(0)]
""",
    "node/cluster/membership.py": """
from brokers.embedded.engine.core.formats import FormatTooOld
from brokers.embedded.engine.core.queue.entries import NOTE
from brokers.embedded.engine.core.queue_protocol.messages import Note
def _check(self, check=Memberships.check):
    check(self)
    try:
        for peer in self._peers.connections:
            self._queues.send(peer, Note(0))
    except FormatTooOld:
        _log_once("refused the new message")
    try:
        for replica in self._queues.replicas.values():
            if replica.leader is not None or self._peers.is_upgrading:
                replica.propose(bytes([NOTE]))
    except FormatTooOld:
        _log_once("refused the new entry")
    self._scheduler.wake()
Memberships.check = _check
""",
}
"""The code that the next release appends to the engine's modules."""


def create_next_release(folder: Path) -> Path:
    """Copy the product to ``folder``, and turn it into the next release."""
    # Compiled modules would hide the changed sources.
    shutil.copytree(PROJECT_ROOT / "brokers", folder / "brokers", ignore=shutil.ignore_patterns("*.so"))
    additions = {name: _PRELUDE + code for name, code in _ADDITIONS.items()}
    additions |= {"__init__.py": '__version__ = "next"\n', "cluster_format.py": "NEWEST_FORMAT += 1\n"}
    for name, code in additions.items():
        path = folder / "brokers" / "embedded" / "engine" / name
        path.write_text(path.read_text() + code)
    return folder
