"""Records which machine runs the cluster's console.

Two consoles with separate SQLite databases would take each other's tasks and write to the same archive. The
record is a tag of the reserved virtual host, so it is replicated.

The record includes the console's *fencing token*, which is new for every claim. ``ConsoleTokens`` refuses calls
of a console with another token (docs/design/deployment.md#attached-consoles).
"""

from __future__ import annotations

import asyncio
from typing import Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import (
    CONSOLE_REPLACED,
    CONSOLE_TOKEN,
    ControlError,
    Params,
    outcome_unknown,
    validate,
)
from brokers.embedded.engine.control.text_codes import TextCode, coded_text
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST
from brokers.embedded.engine.management.base import Component, ManagementApi
from brokers.embedded.engine.node.cluster.rpc import Method
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents

_TAG_PREFIX: Final = "host:"
_NODE_TAG_PREFIX: Final = "node:"
"""The prefix of the tags with the node IDs of the console's machine. They identify it if its host changes."""
_TOKEN_TAG_PREFIX: Final = "token:"  # noqa: S105  A prefix, not a secret.


class ConsoleHostApi(ManagementApi):
    """The control methods that read and set the address of the console's machine."""

    async def do_console_host(self, command: api.GetConsoleHost) -> api.ConsoleHost:
        vhost = self._state.vhosts.get(CONSOLE_VHOST)
        tags = () if vhost is None else vhost.tags
        hosts = [node.host for node in self._local.config.nodes if f"{_NODE_TAG_PREFIX}{node.id}" in tags]
        hosts += [tag.removeprefix(_TAG_PREFIX) for tag in tags if tag.startswith(_TAG_PREFIX)]
        return api.ConsoleHost(host=hosts[0] if hosts else "")

    async def do_set_console_host(self, command: api.SetConsoleHost) -> None:
        host = command.host
        node_tags = [f"{_NODE_TAG_PREFIX}{node.id}" for node in self._local.config.nodes if node.host == host]
        tags = (_TAG_PREFIX + host, _TOKEN_TAG_PREFIX + command.token, *node_tags)
        await self._committer.commit(commands.SetVhost(CONSOLE_VHOST, "", tags))


class ConsoleTokens(Component):
    """Rejects the calls of a replaced console by their fencing token, on the called node and again on a leader."""

    def __init__(self, cluster: ClusterComponents, messaging: MessagingComponents) -> None:
        super().__init__(cluster, messaging)
        self._running: dict[asyncio.Timeout, str] = {}
        """The token of each call in progress, by the timeout that interrupts it."""

    async def run(self, method: str, params: Params, handler: Method) -> object:
        """Run ``handler``. Raise ControlError ``console-replaced`` if the token is outdated."""
        token = validate(params[CONSOLE_TOKEN], str, CONSOLE_TOKEN)
        # A claim is acknowledged only when every node with a lease has applied it. Without one, this node may be
        # on the old console's side of a partition.
        while not api.COMMANDS[method].works_in_minority and not self._lease.is_valid():
            await self._committer.await_current_metadata()
        if (host := self._find_successor_host(token)) is not None:
            raise ControlError(
                CONSOLE_REPLACED, coded_text(TextCode.CONSOLE_REPLACED, method=repr(method), host=host)
            )
        interrupt = asyncio.timeout(None)
        try:
            async with interrupt:
                self._running[interrupt] = token
                return await handler(params)
        except TimeoutError:
            if not interrupt.expired():
                raise
            raise outcome_unknown(
                f"{method!r} was interrupted, because this console was replaced; check the result in the new one"
            ) from None
        finally:
            self._running.pop(interrupt, None)

    def tick(self) -> None:
        """Withdraw the calls of a replaced console that are still waiting, for example for a queue's leader."""
        for interrupt, token in list(self._running.items()):
            if self._find_successor_host(token) is not None:
                del self._running[interrupt]
                interrupt.reschedule(0)

    def _find_successor_host(self, token: str) -> str | None:
        """Return the host of the console that has replaced the holder of ``token``, or None."""
        vhost = self._metadata.state.vhosts.get(CONSOLE_VHOST)
        if vhost is None or _TOKEN_TAG_PREFIX + token in vhost.tags:
            return None
        return next(
            (tag.removeprefix(_TAG_PREFIX) for tag in vhost.tags if tag.startswith(_TAG_PREFIX)), None
        )
