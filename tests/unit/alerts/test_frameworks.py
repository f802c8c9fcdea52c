"""The conventions of application frameworks are read from untrusted messages and names."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.control.frameworks import (
    Annotations,
    error_queue_stem,
    is_helper_name,
    read_annotations,
)
from brokers.embedded.engine.core.amqp.properties import BasicProperties, encode_header


def read(headers: dict[str, Any], body: bytes = b"") -> Annotations:
    return read_annotations("work", encode_header(BasicProperties(headers=headers), len(body)), body)


@pytest.mark.parametrize(
    ("headers", "body", "expected"),
    [
        ({"task": "add", "retries": 2, "eta": "1970-01-01T02:00:00+01:00"}, b"", ("celery", 2, 3600)),
        ({"task": "add", "eta": "tomorrow"}, b"", ("celery", 0, 0)),
        ({"task": "celery.chord_unlock", "retries": 50}, b"", ("celery", 0, 0)),
        ({}, b'{"actor_name":"a","options":{"retries":3,"eta":1700000000000}}', ("dramatiq", 3, 1.7e9)),
        ({}, rb"Symfony\\Component\\Messenger\\ retryCount\";i:1; retryCount\";i:2;", ("symfony", 2, 0)),
        ({"rascal": {"recovery": {"work": {"republished": 3}}}}, b"", ("rascal", 3, 0)),
        ({"NServiceBus.Retries": "2"}, b"", ("nservicebus", 2, 0)),
        ({"x-retry-count": 4}, b"", ("", 4, 0)),
        ({"attempt": 1}, b"", ("", 0, 0)),
        ({"x-death": [{"queue": "work", "reason": "rejected", "count": 7}]}, b"", ("", 7, 0)),
        ({"x-death": [{"queue": "delay", "reason": "expired", "count": 1}]}, b"", ("", 0, 0)),
    ],
)
def test_annotations(headers: dict[str, Any], body: bytes, expected: tuple[str, int, float]) -> None:
    assert read(headers, body)[:3] == expected


NAMES = st.sampled_from(("retries", "eta", "x-death", "queue", "count", "reason", "rascal", "recovery"))
VALUES = st.recursive(
    st.none() | st.integers(-(2**63), 2**63 - 1) | st.text() | st.datetimes().map(str),
    lambda values: st.lists(values, max_size=2) | st.dictionaries(NAMES, values),
    max_leaves=5,
)


@given(st.dictionaries(NAMES, VALUES))
def test_any_headers_can_be_read(headers: dict[str, Any]) -> None:
    assert read(headers).retries >= 0
    assert read({**headers, "task": "add"}).retries >= 0


def test_queue_names() -> None:
    for name in ("orders_error", "orders.dlq", "orders.XQ", "failed.orders", "orders-dead-letters"):
        assert error_queue_stem(name) == "orders"
    for name in ("a@b.celery.pidbox", "celeryev.1", "celery_delayed_27", "jobs.DQ", "delay_jobs__1000_retry"):
        assert is_helper_name(name)
    for name in ("celery", "deadlines", "terrors"):
        assert error_queue_stem(name) is None
        assert not is_helper_name(name)
