"""Translates the error and status texts of broker nodes, which carry a stable code and parameters."""

from __future__ import annotations

from brokers.embedded.engine.control.text_codes import TEMPLATES, CodedText
from brokers.text.translatable import gettext


def translatable(text: str) -> str:
    """Return a node's error or status text in translatable form, or unchanged if its code is unknown."""
    if not isinstance(text, CodedText) or text.code not in TEMPLATES:
        return text
    try:
        return gettext(TEMPLATES[text.code]) % text.values
    except KeyError:  # A node of another version omitted a value that the template needs.
        return text
