"""The settings of a notification channel."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Self

import msgspec


@dataclass(frozen=True, slots=True)
class ChannelSettings:
    """The decoded ``Channel.settings``. Each kind of channel sets only its own fields."""

    language: str = ""
    zone: str = ""
    to: tuple[str, ...] = ()
    """The recipients of an email channel."""
    url: str = field(default="", repr=False)
    """The URL of a webhook or chat channel."""
    secret: str = field(default="", repr=False)
    """The key that signs a webhook's requests."""

    @classmethod
    def decode(cls, stored: Mapping[str, Any]) -> Self:
        return msgspec.convert(stored, cls)
