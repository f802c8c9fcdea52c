"""The archiver's surroundings in virtual time: threads, the control API of the nodes, and a faulty store."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from typing import Self

from brokers.adapters.control.logs import Logs
from brokers.adapters.embedded.content import EmbeddedContent
from brokers.backup_storage.archive.store import ArchiveStore
from brokers.backup_storage.errors import StoreFailed, StoreUnavailable
from brokers.backup_storage.store import Store
from brokers.domain.errors import ClusterUnavailable, NotFound
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import NOT_FOUND, ControlError
from brokers.embedded.engine.core.queue.following import LogHead, ReadPosition
from brokers.embedded.engine.management.log_source import LogSource
from brokers.embedded.engine.node.queues.replicas import QueueReplica
from tests.sim.system import threads
from tests.sim.system.loop import owner
from tests.sim.system.machine import patch_attributes
from tests.sim.system.world import World


class Killed(Exception):
    """The archiver's process was killed."""


_READ_LOG = LogSource._read_log


class Executor:
    """Replaces ``ThreadPoolExecutor``. With one worker, tasks run one after another in the background."""

    def __init__(self, workers: int, name: str = "") -> None:
        self._is_background = bool(name)
        self._lock = threads.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def submit(self, work: Callable[..., object], *arguments: object) -> Future[object]:
        future: Future[object] = Future()

        def run() -> None:
            with self._lock:
                try:
                    future.set_result(work(*arguments))
                except Exception as error:
                    future.set_exception(error)

        if self._is_background:
            threads.loop().spawn(run)
        else:
            run()
        return future


class Source:
    """The adapter of a simulated cluster. Its methods block the calling simulated thread."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.damaged: dict[int, int] = {}
        """The index of an entry that no replica can read, by group."""

        async def read_until_damage(
            source: LogSource, replica: QueueReplica, position: ReadPosition, max_entries: int, max_bytes: int
        ) -> tuple[LogHead, bytes]:
            if (distance := self.damaged.get(replica.group, 0) - position.index) > 0:
                max_entries = distance - 1
            return await _READ_LOG(source, replica, position, max_entries, max_bytes)

        patch_attributes(LogSource, {"_read_log": read_until_damage})

    def logs(self) -> Logs:
        return Logs(self._call)

    def content(self) -> EmbeddedContent:
        return EmbeddedContent(self._call)

    def _call[Result](self, command: api.Command[Result], node: str | None = None) -> Result:
        world = self._world
        threads.sleep(world.rng.choice([0.001, 0.001, 0.02, 0.2]))
        name = node or world.rng.choice(world.names)
        process = world.processes[name]
        if not process.alive or name not in world.nodes or not world.nodes[name].local.ready.is_set():
            raise ClusterUnavailable(f"{name} is down")
        context = copy_context()
        done = threads.Event()
        context.run(owner.set, process)
        task = asyncio.create_task(
            world.apis[name].call(command.method, json.loads(json.dumps(command.to_params()))),
            context=context,
        )
        task.add_done_callback(lambda task: task.exception())  # A call that timed out may fail later.
        task.add_done_callback(lambda task: done.set())
        if not done.wait(command.timeout_s):
            raise ClusterUnavailable(f"{name} did not respond")
        try:
            return command.parse_result(task.result())
        except ControlError as error:
            raise (NotFound if error.code == NOT_FOUND else ClusterUnavailable)(error.text) from error


class _FaultyWrites(Store):
    rng: random.Random
    faults: list[str]
    is_killed = False

    def write(self, name: str, file: str, data: bytes) -> None:
        threads.sleep(self.rng.choice([0.001, 0.05]))
        fault = self.faults.pop() if self.faults and not self.is_killed and self.rng.random() < 0.3 else ""
        if self.is_killed:
            raise Killed
        if fault == "failed":
            raise StoreFailed("no space left on device")
        if fault != "lost":
            super().write(name, file, data[: len(data) // 2] if fault == "torn" else data)
        if fault == "unconfirmed":
            raise StoreUnavailable("the connection was lost")
        if fault == "killed":
            self.is_killed = True
            raise Killed


class FaultyStore(ArchiveStore, _FaultyWrites):
    """The store of one archiver process. It applies each of ``faults`` to one of its next writes."""

    def __init__(self, url: str, rng: random.Random, faults: list[str]) -> None:
        super().__init__(url)
        self.rng = rng
        self.faults = faults
