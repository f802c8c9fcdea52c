"""A restored retained message replaces only an older one."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.messages.blocks import MessageBlock
from brokers.embedded.engine.core.mqtt import messages
from brokers.embedded.engine.core.mqtt.recipients import Recipients
from brokers.embedded.engine.core.mqtt.versions import WILL_SEQUENCE, Version
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.engine.core.queue.intervals import IntervalSet
from brokers.embedded.engine.core.queue.restore import build_restored_batch
from brokers.embedded.engine.core.queue.state import QueueState

NOW = 100_000


@pytest.mark.parametrize("sequence", [1, WILL_SEQUENCE])
@pytest.mark.parametrize(("restored_at", "position"), [(NOW - 5000, 0), (NOW - 20, 0), (NOW - 5, 1)])
def test_the_newer_value_is_kept(sequence: int, restored_at: int, position: int) -> None:
    state = QueueState()
    log = {}
    values = [(Version(NOW - 10, "a", sequence), None), (Version(restored_at, "b", sequence), "backup")]
    for index, (version, source) in enumerate(values, 1):
        route = b"\0\1t"
        header = messages.to_header(1, {}, version.to_headers(), 1, 0)
        header = header[:4] + (1).to_bytes(8, "big") + header[12:]
        data = entries.message_prefix(route, header) + route + header + b"x"
        batch = build_restored_batch([MessageBlock(0, NOW, [len(data)], data)], 1, index, source)
        log[index] = entries.encode_publish(NOW, batch.data, None, [], False)
        state.apply(index, log[index])
    recipients = Recipients(state, lambda index: entries.EntryMessages(log[index]), [IntervalSet()], True)
    recipients.start_iteration(lambda: False, 0, lambda first, end: None)
    assert recipients.find_latest(b"t") == position
