"""A control server on loopback, backed by a scripted API."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from brokers.embedded.engine.control import auth, port
from brokers.embedded.engine.control.client import Endpoint
from brokers.embedded.engine.control.protocol import NOT_FOUND, UNKNOWN_METHOD, ControlError
from brokers.embedded.engine.control.server import ControlServer
from brokers.embedded.engine.credentials import Keyring

SECRET = bytes(range(32))


class ScriptedApi:
    """Implements a few methods and records each request in ``calls``."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.calls: list[tuple[str, dict[str, Any]]] = []
        self.changes: asyncio.Queue[dict[str, Any] | None] = asyncio.Queue()
        self.entered = asyncio.Event()
        self.release = asyncio.Event()
        self.cancelled = asyncio.Event()
        self.watchers_closed = 0

    async def call(self, method: str, params: dict[str, Any]) -> object:
        self.calls.append((method, params))
        match method:
            case "ping":
                echoed = {key: value for key, value in params.items() if key != "data"}
                binary = {"data": params["data"]} if "data" in params else {}
                return {"node": self.name, "echo": echoed, **binary}
            case "queue":
                raise ControlError(NOT_FOUND, f"no queue {params.get('name')!r}")
            case "transfer_leadership" | "snapshot":
                self.entered.set()
                try:
                    await self.release.wait()
                except asyncio.CancelledError:
                    self.cancelled.set()
                    raise
                return {"node": self.name}
            case "broken":
                raise ZeroDivisionError("boom")
            case "unwritable":
                return object()
        raise ControlError(UNKNOWN_METHOD, f"there is no method {method!r}")

    async def watch(self, params: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
        try:
            yield {"sequence": 1, "full": True, "answered_by": self.name}
            while (change := await self.changes.get()) is not None:
                yield change
        finally:
            self.watchers_closed += 1


class RunningServer:
    """A listening control server and its endpoint."""

    def __init__(self, name: str, **options: Any) -> None:
        self.api = ScriptedApi(name)
        self.server = ControlServer(self.api, Keyring(SECRET), **options)
        self.acceptors: dict[str, port.Acceptor] = {auth.CONTROL: self.server.accept}
        self._tls = options.get("tls")
        self.endpoint = Endpoint(name, "127.0.0.1", 0)

    async def __aenter__(self) -> RunningServer:
        self._listener = await port.listen(
            "127.0.0.1", self.endpoint.port, self.acceptors, lambda: {"node": self.api.name}, self._tls
        )
        self.endpoint = Endpoint(self.api.name, *self._listener.sockets[0].getsockname())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        self._listener.close()
        await self.server.close()
