"""Converts a configured sender to the strict syntax that Django requires (RFC 5322, section 3.4)."""

from __future__ import annotations

from email.headerregistry import Address
from email.utils import unquote


def normalize_sender(sender: str) -> str:
    """Quote the name in a sender such as ``Acme Inc. <mq@example.com>``, if it has special characters."""
    name, bracket, address = sender.rpartition("<")
    if not name.strip():
        return sender
    quoted_name = str(Address(display_name=unquote(name.strip()))).removesuffix("<>")
    return f"{quoted_name}{bracket}{address}"
