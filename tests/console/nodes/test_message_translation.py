"""The console translates node messages by code, and falls back to the node's English text."""

from __future__ import annotations

import re

import pytest
from django.utils.translation import override

from brokers.adapters.embedded.texts import translatable
from brokers.embedded.engine.control.text_codes import TEMPLATES, CodedText, TextCode, coded_text


@pytest.mark.parametrize("code", TextCode)
def test_every_code_has_a_translation(code: TextCode) -> None:
    values = {name: f"<{name}>" for name in re.findall(r"%\((\w+)\)s", TEMPLATES[code])}
    english = coded_text(code, **values)
    with override("zh-hans"):
        chinese = translatable(english)
    assert chinese != english
    assert all(value in chinese for value in values.values())


def test_translation_does_not_depend_on_the_english_text() -> None:
    with override("en"):
        assert translatable(CodedText("reworded", "vhost-not-found", {"name": "a"})) == "vhost a not found"


@pytest.mark.parametrize(
    "text",
    [
        "no code",
        CodedText("unknown code", "from-a-newer-node"),
        CodedText("missing value", "vhost-not-found"),
    ],
)
def test_fallback_to_english(text: str) -> None:
    with override("zh-hans"):
        assert translatable(text) == text
