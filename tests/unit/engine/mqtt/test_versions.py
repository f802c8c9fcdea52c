"""The order of retained messages, and the corrections of a session queue."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.mqtt import messages
from brokers.embedded.engine.core.mqtt.versions import WILL_SEQUENCE, RetainedOrder, Version
from tests.sim.system.mqtt.codec import Will
from tests.unit.engine.mqtt.node import FakeSessionService
from tests.unit.engine.mqtt.test_abuse import CODEC, send

NOW = 100_000


@pytest.mark.parametrize(
    ("version", "current", "is_newer"),
    [
        (Version(NOW - 100, "a"), Version(NOW, "b"), True),  # Its node's clock may be behind.
        (Version(NOW - 5000, "a"), Version(NOW - 4000, "b"), False),
        (Version(NOW - 5000, "a"), Version(NOW - 6000, "b"), True),
        (Version(NOW, "a", WILL_SEQUENCE), Version(NOW, "b"), False),
        (Version(NOW, "a", WILL_SEQUENCE), Version(NOW - 1, "b"), True),
        (Version(NOW - 5000, "a", WILL_SEQUENCE), Version(NOW, "a"), True),
        (Version(NOW - 5000, "a", WILL_SEQUENCE), Version(NOW, "b", WILL_SEQUENCE), True),
        (Version(NOW, "a"), Version(NOW - 5000, "a", WILL_SEQUENCE), False),
    ],
)
def test_the_newer_value_replaces_the_older_one(version: Version, current: Version, is_newer: bool) -> None:
    assert version.replaces(current, NOW) is is_newer
    assert Version.read(messages.to_header(1, {}, version.to_headers(), 0, 0)) == version


@pytest.mark.parametrize(
    ("versions", "is_live", "is_uncertain"),
    [
        ([Version(NOW, "a", 1), Version(NOW, "a", 2)], True, False),
        ([Version(NOW - 5000, "a"), Version(NOW, "b")], True, False),
        ([Version(NOW - 5000, "a")], True, True),
        ([Version(NOW - 5000, "a")], False, False),
        ([Version(NOW, "a", 2), Version(NOW, "a", 1)], False, True),
        ([Version(NOW - 1, "a"), Version(NOW, "b", 1), Version(NOW, "b", 2)], True, True),
    ],
)
def test_only_a_late_or_contested_last_message_causes_a_correction(
    versions: list[Version], is_live: bool, is_uncertain: bool
) -> None:
    order = RetainedOrder()
    for version in versions:
        for session in (b"first", b"second"):
            order.on_copy(b"topic", session, version, NOW, is_live)
    assert list(order.corrections.values()) == ([(versions[-1], NOW, is_live)] * 2 if is_uncertain else [])


def test_only_recent_topics_and_deletions_are_remembered() -> None:
    order = RetainedOrder()
    order.on_copy(b"copied", b"session", Version(1), 1, True)
    for key, stored_at in (b"old", 1), (b"deleted", 1), (b"recent", NOW):
        order.on_value(key, Version(stored_at), stored_at, key == b"deleted")
    order.forget_old_topics(NOW)
    assert list(order.topics) == [b"deleted", b"recent"]


def test_the_will_of_a_silent_client_counts_from_its_last_packet(monkeypatch: pytest.MonkeyPatch) -> None:
    node = FakeSessionService()
    send(node, connection := node.connect(), CODEC.connect("c", True, 0, 10, Will("a", b"", 1, 0)))
    monkeypatch.setattr(node, "now", lambda: NOW)
    connection.front_end.check_heartbeat(95.0)
    assert node.metadata.state.vhosts["/"].mqtt.due_wills["c"][0].ended_at == NOW - 95_000
