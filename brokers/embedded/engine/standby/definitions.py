"""Gives a standby the definitions and the queues of its primary."""

from __future__ import annotations

import asyncio
import logging
import zlib
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import filterfalse, islice
from typing import Final

from msgspec.structs import replace

from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.metadata import codec, commands
from brokers.embedded.engine.core.metadata.commands import DefinitionCommand
from brokers.embedded.engine.core.metadata.parameters import stream_copy_key
from brokers.embedded.engine.core.metadata.placement import group_size, requested_group_size
from brokers.embedded.engine.core.metadata.replicated_definitions import (
    DefinitionChanges,
    SourceQueue,
    describe_change,
    encode_checkpoints,
    encode_definitions,
    is_checkpoint,
)
from brokers.embedded.engine.core.metadata.site import LOCAL_VHOSTS, STAGING_PREFIX
from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, DELAY_QUEUE, QueueInfo
from brokers.embedded.engine.management.confirmed_reads import iter_yielding
from brokers.embedded.engine.standby.base import SiteComponent

MAX_ENTRY_BYTES: Final = 128 << 10
MIN_COMMAND_BYTES: Final = MAX_ENTRY_BYTES // 100
MAX_PASSES: Final = 4
"""Maximum passes over the definitions. A change can remove others, such as bindings, which need a new pass."""
MIN_RETRY_DELAY_S: Final = 1.0
MAX_RETRY_DELAY_S: Final = 30.0
MAX_LISTED_FAILURES: Final = 20

_log = logging.getLogger(__name__)


class StandbyDefinitions(SiteComponent):
    """The last definitions that were read from the primary, and the commands that apply them to this site."""

    version = ""
    next_group = 0
    queues: dict[int, SourceQueue]
    """The primary's replicated queues, by their Raft group there."""
    _lines: dict[bytes, None]
    checkpoints: dict[bytes, int | None] | None = None
    """The encoded progress of links. ``apply`` omits it, because the messages must be replicated first.

    The progress of a stream's copy maps to the group that its destination had on the primary.
    """
    applied_checkpoints: dict[bytes, int | None] | None = None
    _shovel_queues: Sequence[commands.SetLinkCheckpoint] = ()
    """The parts of the checkpoints that name a shovel's own queue. They need not wait for any message."""
    _failures: Mapping[str, str] = {}
    """The reason for each change that has failed, by its ``describe_change``."""
    _retry_at = _retry_delay_s = 0.0

    async def load(self, definitions: api.ReplicatedDefinitions) -> None:
        lines = await asyncio.to_thread(lambda: zlib.decompress(definitions.data).splitlines())
        separator = lines.index(b"")
        queues = [codec.decode(line, SourceQueue) async for line in iter_yielding(lines[:separator])]
        lines = lines[separator + 1 :]
        self._lines = {line: None async for line in iter_yielding(lines) if not is_checkpoint(line)}
        await self._load_checkpoints(lines, queues)
        # The primary must not reach the console's task queues, even if it is compromised.
        self.queues = {queue.group: queue for queue in queues if queue.vhost not in LOCAL_VHOSTS}
        self.version = definitions.version
        self.next_group = definitions.next_group

    async def _load_checkpoints(self, lines: Iterable[bytes], queues: Iterable[SourceQueue]) -> None:
        groups = {
            (queue.vhost, stream_copy_key(queue.name)): queue.group async for queue in iter_yielding(queues)
        }
        checkpoints = {}
        shovel_queues = []
        async for line in iter_yielding(lines):
            if is_checkpoint(line):
                saved = codec.decode(line, commands.SetLinkCheckpoint)
                checkpoints[line] = groups.get((saved.vhost, saved.link))
                if "queue" in saved.checkpoint and saved.vhost not in LOCAL_VHOSTS:
                    shovel_queues.append(replace(saved, checkpoint={"queue": saved.checkpoint["queue"]}))
        self.checkpoints = checkpoints
        self._shovel_queues = shovel_queues

    async def _name_shovel_queues(self) -> None:
        """Ensure that a promoted shovel continues with its queue, instead of leaving it bound."""
        vhosts = self._state.vhosts
        pending = (item for item in self._shovel_queues if item.vhost in vhosts)
        await self.commit(
            [
                item
                for item in pending
                if "queue" not in vhosts[item.vhost].link_checkpoints.get(item.link, ())
            ]
        )

    @property
    def is_retry_due(self) -> bool:
        return bool(self._failures) and self._scheduler.now() >= self._retry_at

    async def apply(self) -> None:
        """Apply the definitions and declare missing queues. Those that fail become ``Site.failed_definitions``.

        They are left out until ``is_retry_due``, and hold back no others.
        """
        is_retry = self.is_retry_due
        if is_retry:
            self.applied_checkpoints = None
        postponed = {} if is_retry else self._failures
        errors = dict(postponed)
        previous = None
        for passes in range(MAX_PASSES + 1):
            changes = await self._diff_definitions(
                filterfalse(is_checkpoint, encode_definitions(self._state)), self._lines
            )
            pending = {describe_change(item): item async for item in self._list_commands(changes)}
            due = [command async for name, command in iter_yielding(pending.items()) if name not in postponed]
            if not due or pending.keys() == previous or passes == MAX_PASSES:
                break
            errors |= await self._commit_each(due)
            previous = pending.keys()
        await self._name_shovel_queues()
        self._failures = {
            name: errors.get(name, "the standby's value differs after it was applied") for name in pending
        } | dict.fromkeys(sorted(changes.unknown), "this kind of definition is unknown; upgrade the standby")
        if not postponed:
            self._retry_delay_s = (
                min(MAX_RETRY_DELAY_S, 2 * self._retry_delay_s) if is_retry else MIN_RETRY_DELAY_S
            )
            self._retry_at = self._scheduler.now() + self._retry_delay_s
        failures = islice(self._failures.items(), MAX_LISTED_FAILURES)
        listed = tuple(f"{name:.500}: {reason:.500}" for name, reason in failures)
        if listed != self._site.failed_definitions and self._site.role == "standby":
            _log.warning("definitions that the standby cannot replicate: %s", "; ".join(listed[:3]) or "none")
            await self._change_site(self._site, {"failed_definitions": listed})

    async def _diff_definitions(self, own: Iterable[bytes], lines: Collection[bytes]) -> DefinitionChanges:
        own_lines = {line: None async for line in iter_yielding(own)}
        changes = DefinitionChanges(self._state)
        async for line in iter_yielding(lines):
            if line not in own_lines:
                changes.add(line)
        async for line in iter_yielding(own_lines):
            if line not in lines:
                changes.remove(line)
        return changes

    async def _list_commands(self, changes: DefinitionChanges) -> AsyncIterator[DefinitionCommand]:
        place = self._placement(None)
        async for command in iter_yielding(changes.before_queues()):
            is_exchange = isinstance(command, commands.DeclareExchange)
            yield replace(command, placement=place) if is_exchange else command
        async for queue in iter_yielding(self.queues.values()):
            # A delay queue comes with its exchange.
            if queue.type != DELAY_QUEUE and queue.find_local(self._state) is None:
                yield self._add_queue(queue, queue.vhost, queue.name, queue.type)
        async for command in iter_yielding(changes.after_queues()):
            yield command

    async def apply_checkpoints(self, lines: dict[bytes, int | None] | None) -> None:
        """Apply the link checkpoints that were read before a poll, once all messages of that poll are stored."""
        if lines is None or lines is self.applied_checkpoints:
            return
        # A destination that was declared again since then lacks the messages that its predecessor had received.
        valid = sorted(line for line, group in lines.items() if group is None or group in self.queues)
        changes = await self._diff_definitions(encode_checkpoints(self._state), dict.fromkeys(valid))
        # One can only fail if its virtual host has failed. A retry of that makes this method apply them again.
        await self.commit([*changes.before_queues(), *changes.after_queues()])
        await self._name_shovel_queues()
        self.applied_checkpoints = lines

    async def commit(self, pending: Sequence[DefinitionCommand]) -> list[str]:
        """Commit commands on this standby, and return the errors of those that were rejected."""
        return [f"{name}: {reason}" for name, reason in (await self._commit_each(pending)).items()]

    async def _commit_each(self, pending: Sequence[DefinitionCommand]) -> dict[str, str]:
        failures: dict[str, str] = {}
        for batch in split_into_entries(pending):
            result = await self._committer.commit(commands.Replicate(self._site.version, batch))
            failures |= {describe_change(batch[index]): reason for index, reason in result["failures"]}
        return failures

    def find_staging(self, source: SourceQueue) -> QueueInfo | None:
        vhost = self._state.vhosts.get(CONSOLE_VHOST)
        return None if vhost is None else vhost.queues.get(f"{STAGING_PREFIX}{source.group}")

    def add_staging(self, source: SourceQueue) -> DefinitionCommand:
        return self._add_queue(source, CONSOLE_VHOST, f"{STAGING_PREFIX}{source.group}", "classic")

    def _add_queue(self, source: SourceQueue, vhost: str, name: str, type_: str) -> DefinitionCommand:
        queue = QueueInfo(vhost, name, True, False, None, source.arguments, 0, type=type_)
        return commands.AddQueue(queue, self._placement(requested_group_size(source.arguments)))

    def _placement(self, requested_size: object) -> commands.Placement:
        size = group_size(requested_size, len(self._state.nodes))
        return commands.Placement(size, tuple(self._directory.placement_nodes()), self._local.me.id)


def _is_replacement(command: DefinitionCommand) -> bool:
    return isinstance(command, commands.RetireQueue) and command.successor != 0


def split_into_entries(pending: Sequence[DefinitionCommand]) -> Iterator[list[DefinitionCommand]]:
    """Divide commands among log entries, because the application of one entry cannot be interrupted.

    The replacements of queues come first and stay together: a message may have moved from one to another.
    """
    if replacements := [command for command in pending if _is_replacement(command)]:
        yield replacements
    batch: list[DefinitionCommand] = []
    room = MAX_ENTRY_BYTES
    for command in (command for command in pending if not _is_replacement(command)):
        # A policy is matched against all queues of its virtual host.
        is_alone = isinstance(command, commands.SetPolicy | commands.DeletePolicy) or (
            isinstance(command, commands.DeleteExchange) and command.is_replaced
        )
        size = MAX_ENTRY_BYTES if is_alone else max(MIN_COMMAND_BYTES, len(codec.encode(command)))
        # A delayed exchange must not outlast its queue.
        if batch and size > room and (batch[-1].op, command.op) != ("retire_queue", "delete_exchange"):
            yield batch
            batch = []
            room = MAX_ENTRY_BYTES
        batch.append(command)
        room -= size
    if batch:
        yield batch


def retire(
    queue: QueueInfo, successor: int = 0, type_: str = "", rolled_back: Collection[int] = ()
) -> list[DefinitionCommand]:
    """Return the commands that remove ``queue``, and put the staging queue ``successor`` in its place."""
    return [commands.RetireQueue(queue.group, successor, type_, queue.group in rolled_back)]
