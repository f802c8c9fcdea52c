"""An event loop that runs the callbacks of several simulated processes in virtual time.

Each callback belongs to the process that scheduled it. It is dropped if that process was killed, and delayed
while the process is stopped.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Coroutine
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Any, cast

from greenlet import getcurrent, greenlet  # type: ignore[import-untyped]  # it has no stubs

if TYPE_CHECKING:
    from tests.sim.system.network import Network

CALLBACK_DURATION_S = 5e-6
"""Virtual time that each callback consumes."""
SYNC_DURATION_S = 0.0005
"""Duration of an fsync on a healthy disk."""
DISK_CAPACITY_BYTES = 64 << 30
"""Free disk space of a new machine."""


class Process:
    """The operating system state of a simulated process."""

    def __init__(self, name: str, folder: str = "", site: str = "") -> None:
        self.name = site + name
        self.site = site
        """The data center, in a run with two."""
        self.folder = folder
        """The data directory."""
        self.alive = True
        self.stopped = False
        self.held: list[asyncio.Handle] = []
        """Callbacks that became due while the process was stopped."""
        self.clock_offset_s = 0.0
        """How far the machine's wall clock is ahead."""
        self.sync_duration_s = SYNC_DURATION_S
        """Mean duration of an fsync."""
        self.sync_permits: int | None = None
        """How many more syncs complete before the disk stalls. None means no limit."""
        self.free_bytes = DISK_CAPACITY_BYTES
        """Free disk space."""
        self.resident_bytes = 50 << 20


owner: ContextVar[Process | None] = ContextVar("owner", default=None)
"""The currently running process."""


class Loop:
    """The subset of ``asyncio.AbstractEventLoop`` that nodes use. The first unhandled exception ends the run."""

    def __init__(self, network: Network) -> None:
        self.as_event_loop = cast(asyncio.AbstractEventLoop, self)
        """This object, cast to the type that asyncio expects."""
        self.now = 0.0
        self.events = 0
        self.fault: BaseException | None = None
        self.hub = getcurrent()
        self._network = network
        self._heap: list[tuple[float, int, Process | None, asyncio.TimerHandle]] = []
        self._serial = 0

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run until ``work`` is done."""
        asyncio._set_running_loop(self.as_event_loop)
        try:
            task = self.create_task(work)
            while not task.done():
                self._run_next()
                if self.fault is not None:
                    raise self.fault
            return task.result()
        finally:
            asyncio._set_running_loop(None)

    def _run_next(self) -> None:
        when, _, process, handle = heapq.heappop(self._heap)
        if handle.cancelled() or (process is not None and not process.alive):
            return
        if process is not None and process.stopped:
            process.held.append(handle)
            return
        self.events += 1
        self.now = max(self.now, when) + CALLBACK_DURATION_S
        handle._run()

    def resume(self, process: Process) -> None:
        """Resume a stopped process, as SIGCONT does."""
        process.stopped = False
        held, process.held = process.held, []
        for handle in held:
            self._push(self.now, process, handle)  # type: ignore[arg-type]  # this loop makes no others

    def _push(self, when: float, process: Process | None, handle: asyncio.TimerHandle) -> None:
        self._serial += 1
        heapq.heappush(self._heap, (when, self._serial, process, handle))

    # The asyncio event loop interface.

    def time(self) -> float:
        return self.now

    def call_at[*Ts](
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        context = copy_context() if context is None else context
        handle = asyncio.TimerHandle(when, callback, args, self.as_event_loop, context)
        self._push(when, context.get(owner), handle)
        return handle

    def call_later[*Ts](
        self,
        delay: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self.call_at(self.now + delay, callback, *args, context=context)

    def call_soon[*Ts](
        self,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.Handle:
        return self.call_at(self.now, callback, *args, context=context)

    call_soon_threadsafe = call_soon

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self.as_event_loop)

    def create_task(self, coro: Any, *, name: str | None = None, context: Context | None = None) -> Any:
        return asyncio.Task(coro, loop=self.as_event_loop, name=name, context=context)

    def run_in_executor[T, *Ts](
        self, executor: object, func: Callable[[*Ts], T], *args: *Ts
    ) -> asyncio.Future[T]:
        future = self.create_future()

        def work() -> None:
            try:
                result = func(*args)
            except Exception as error:
                future.set_exception(error)
            else:
                if not future.cancelled():
                    future.set_result(result)

        self.spawn(work)
        return future

    def spawn(self, work: Callable[[], object]) -> None:
        """Run ``work`` in a simulated thread, which runs until it blocks."""
        thread = greenlet(work, self.hub)
        thread.gr_context = copy_context()
        self.call_soon(thread.switch)

    async def create_server(self, protocol_factory: Any, host: Any = None, port: Any = None, **_: Any) -> Any:
        return self._network.listen(protocol_factory, port)

    async def create_connection(
        self, protocol_factory: Any, host: Any = None, port: Any = None, sock: Any = None, **_: Any
    ) -> Any:
        return sock.attach(protocol_factory) if sock else await self._network.connect(protocol_factory, port)

    async def connect_accepted_socket(self, protocol_factory: Any, sock: Any) -> Any:
        return sock.attach(protocol_factory)

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing: canceled handles are skipped when they leave the heap."""

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if isinstance(error, BaseException) and self.fault is None:
            self.fault = error
