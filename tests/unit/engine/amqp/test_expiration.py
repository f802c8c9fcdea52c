"""The ``expiration`` property is accepted and rejected exactly as in RabbitMQ 3.10."""

from __future__ import annotations

import pytest

from brokers.embedded.engine.core.amqp.errors import AmqpError
from brokers.embedded.engine.core.amqp.properties import parse_expiration


@pytest.mark.parametrize(
    ("text", "value"), [("0", 0), ("00100", 100), ("+5", 5), ("315360000000", 315360000000)]
)
def test_valid_expiration_is_parsed(text: str, value: int) -> None:
    assert parse_expiration(text) == value


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("hello", "no_integer"),
        ("", "no_integer"),
        (" 5", "no_integer"),
        ("\u0663", "no_integer"),
        ("5x", '{leftover_string,"x"}'),
        ("1.5", '{leftover_string,".5"}'),
        ("-5", "{value_negative,-5}"),
        ("315360000001", "{value_too_large,315360000001}"),
        ("9" * 255, "{value_too_large," + "9" * 255 + "}"),
    ],
)
def test_invalid_expiration_is_rejected(text: str, reason: str) -> None:
    with pytest.raises(AmqpError) as caught:
        parse_expiration(text)
    assert caught.value.code == 406
    assert caught.value.client_text.reveal() == f"PRECONDITION_FAILED - invalid expiration '{text}': {reason}"
