"""Shovels and upstreams that are stored, but transfer no messages."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from brokers.adapters.interfaces.shovels import LinkKey, Shovels
from brokers.adapters.rabbitmq.unsupported import SHOVEL_DISABLED
from brokers.domain.errors import RequestRejected


class FakeShovels(Shovels):
    def __init__(self) -> None:
        self.is_plugin_missing = False
        self.definitions: dict[LinkKey, Mapping[str, Any]] = {}

    def check(self) -> None:
        if self.is_plugin_missing:
            raise RequestRejected(SHOVEL_DISABLED)

    def find(self, key: LinkKey) -> Mapping[str, Any] | None:
        return self.definitions.get(key)

    def put(self, key: LinkKey, value: Mapping[str, Any]) -> None:
        self.definitions[key] = value

    def delete(self, key: LinkKey) -> None:
        self.definitions.pop(key, None)

    def restart(self, key: LinkKey) -> None:
        pass

    def started(self, vhost: str) -> frozenset[str]:
        return frozenset(key.name for key in self.definitions)

    def connected(self, vhost: str) -> frozenset[str]:
        return frozenset()
