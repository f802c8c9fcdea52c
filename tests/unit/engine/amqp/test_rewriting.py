"""Rewriting one property of a content header preserves all others."""

from __future__ import annotations

import pytest
from hypothesis import given

from brokers.embedded.engine.core.amqp.properties import BasicProperties, decode_properties, encode_header
from brokers.embedded.engine.core.amqp.table import encode_field
from brokers.embedded.engine.core.messages.dead_lettering import rewrite_header
from tests.unit.engine.amqp.strategies import properties

pytestmark = pytest.mark.slow


def test_annotate_replaces_reply_to_and_sets_and_removes_headers() -> None:
    header = encode_header(
        BasicProperties(
            content_type="text/plain",
            headers={"a": 1, "BCC": ["x"], "z": {"deep": [True, None]}},
            correlation_id="c",
            reply_to="old",
            app_id="app",
        ),
        7,
    )
    changed = rewrite_header(
        header, {"a": encode_field("a", -1)}, frozenset({"BCC"}), reply_to="new-and-longer"
    )
    assert decode_properties(changed) == BasicProperties(
        content_type="text/plain",
        headers={"z": {"deep": [True, None]}, "a": -1},
        correlation_id="c",
        reply_to="new-and-longer",
        app_id="app",
    )
    assert changed[:12] == header[:12]


@given(properties)
def test_annotate_without_changes_returns_the_same_header(given: BasicProperties) -> None:
    header = encode_header(given, 3)
    assert rewrite_header(header, {}) == header
