"""Error text codes are sent over the control protocol and are optional for compatibility."""

from __future__ import annotations

from typing import Any

import pytest

from brokers.embedded.engine.control.client import (
    CallTimeoutError,
    Endpoint,
    NodeTimeout,
    NodeUnreachable,
    no_response_error,
)
from brokers.embedded.engine.control.protocol import JOIN_METHOD, ControlError, decode, encode, not_found
from brokers.embedded.engine.control.text_codes import TextCode, coded_text


def test_code_and_values_round_trip() -> None:
    sent = not_found(coded_text(TextCode.VHOST_NOT_FOUND, name="'shop'"))
    assert ControlError.from_wire(decode(encode(sent.as_dict()))).as_dict() == {
        "code": "not-found",
        "text": "vhost 'shop' not found",
        "text_code": "vhost-not-found",
        "values": {"name": "'shop'"},
    }


def test_unknown_code_is_relayed_unchanged() -> None:
    sent = {"code": "conflict", "text": "new error", "text_code": "from-a-newer-node", "values": {}}
    assert ControlError.from_wire(sent).as_dict() == sent


@pytest.mark.parametrize(
    "fields", [{}, {"text_code": 1, "values": {}}, {"text_code": "no-leader", "values": []}]
)
def test_absent_or_malformed_code_is_ignored(fields: dict[str, Any]) -> None:
    plain = {"code": "conflict", "text": "some error"}
    assert ControlError.from_wire(plain | fields).as_dict() == plain


@pytest.mark.parametrize("sent", [False, True])
def test_timeout_is_recognized_by_type(sent: bool) -> None:
    endpoint = Endpoint("node1", "127.0.0.1", 1)
    assert isinstance(
        no_response_error(JOIN_METHOD, [NodeTimeout(endpoint, "", sent=sent)]), CallTimeoutError
    )
    assert not isinstance(
        no_response_error(JOIN_METHOD, [NodeUnreachable(endpoint, "", sent=sent)]), CallTimeoutError
    )
