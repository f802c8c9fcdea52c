"""Runs attacks on one node beside the bystander, and judges them by CPU time and bytes."""

from __future__ import annotations

import asyncio
import re
import resource
import shutil
import statistics
import time
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from brokers.embedded.engine.control.protocol import ControlError
from tests.bench.processes import cpu_seconds
from tests.cluster.harness import Cluster, free_port
from tests.cluster.management_api import management_api
from tests.cpu_time import measure_slowdown
from tests.isolation import wire
from tests.isolation.attacker import Attacker
from tests.isolation.bystander import BYSTANDER, Bystander
from tests.isolation.catalog import QUEUE, Access, Attack, Mode
from tests.isolation.wire import ATTACKER, MIB, OWNER, PASSWORD, VHOST
from tests.timeouts import WAIT_TIMEOUT_S

MEMORY_BYTES: Final = 256 * MIB
MAX_TURN_MS: Final = 100
"""The limit on the reference machine of ``tests/cpu_time.py``. Slower machines get more."""
MAX_STORED_BYTES: Final = 128 * MIB
"""The limit for a client that may not publish: twice the size of a virtual host's topology."""
MAX_WAIT_CPU_S: Final = 4.0
"""The node's CPU time after which a request of the bystander or the operator counts as unanswered."""
MAX_LEFTOVER_BYTES: Final = 12 * MIB
"""A node that has grown by more is replaced, so that one attack does not cause the alarm of the next."""
DURATION_FACTORS: Final = {Mode.ABANDONED: 3, Mode.REFUSED: 0.5}
HOLD_S: Final = 0.5
"""The interval at which the node checks its alarms."""
IDLE_CORES: Final = 0.25
IDLE_WINDOW_S: Final = 0.15
SAMPLE_INTERVAL_S: Final = 0.01
MAX_EXCERPT_BYTES: Final = 4000

_LOGGED_FAILURES: Final = {
    "memory alarm": "the node raised a memory alarm",
    "Traceback": "the node logged an exception",
    "Too many open files": "the node ran out of file descriptors",
}


@dataclass
class Result:
    name: str
    failures: list[str] = field(default_factory=list)
    longest_turn_ms: float = 0.0
    peak_bytes: int = 0
    longest_wait_s: float = 0.0
    sent_bytes: int = 0
    refusal: str = ""

    def __str__(self) -> str:
        notes = [*self.failures, *([f"(refused: {self.refusal:.80})"] if self.refusal else [])]
        return (
            f"{'FAIL' if self.failures else 'ok':4} {self.name:50} turn {self.longest_turn_ms:5.0f} ms"
            f"  peak {self.peak_bytes // MIB:3} MiB  wait {self.longest_wait_s:5.2f} s"
            f"  sent {self.sent_bytes / MIB:5.1f} MiB  {'; '.join(notes)}"
        ).rstrip()


class Target(Cluster):
    """One node with all listeners, a file descriptor limit, and the bystander's virtual host."""

    def __init__(self, home: Path, max_files: int) -> None:
        ports = (port for port in iter(free_port, None) if port != wire.get_remote_port())
        self.ports = {name: next(ports) for name in ("mqtt", "stomp", "web_mqtt", "web_stomp")}
        env = {f"MQ_{name.upper()}_PORT": str(port) for name, port in self.ports.items()}
        super().__init__(home, 1, {**env, "MQ_TOTAL_MEMORY": str(MEMORY_BYTES)})
        self.name = self.names[0]
        self.max_files = max_files
        self.ports["amqp"] = self.node(self.name).amqp
        self.program = (
            "-c",
            f"import resource, runpy; resource.setrlimit(resource.RLIMIT_NOFILE, ({max_files}, {max_files}));"
            f" runpy.run_module({Cluster.program[1]!r}, run_name='__main__')",
        )

    def add_user(self, user: str, vhost: str, access: Access) -> None:
        tags = ["policymaker"] if access is Access.POLICYMAKER else []
        self.control.call("set_vhost", {"name": vhost})
        self.control.call("set_user", {"name": user, "password": PASSWORD, "tags": tags})
        self.control.call("set_permissions", {"user": user, "vhost": vhost, **access.permissions})

    def read_usage(self) -> dict[str, Any]:
        """Return the node's usage report, which resets its longest turn."""
        usage: dict[str, Any] = self.control.call("node_usage", {"node": self.name})
        return usage

    def read_memory(self) -> int:
        """Return the anonymous memory in bytes, which the kernel cannot reclaim. Return 0 after an exit."""
        match = re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{self.pid(self.name)}/status").read_text())
        return int(match[1]) << 10 if match else 0

    def read_cpu_s(self) -> float:
        return cpu_seconds(self.pid(self.name))

    def read_busy_s(self) -> float:
        """Return the CPU time, plus the time that the event loop has waited for a core."""
        path = Path(f"/proc/{self.pid(self.name)}/schedstat")
        return self.read_cpu_s() + (int(path.read_text().split()[1]) / 1e9 if path.exists() else 0)


class Runner:
    """Reuses one node for as long as the attacks leave it healthy. Call ``close`` at the end."""

    def __init__(self, directory: Path) -> None:
        self._home = directory / "bystander-node"
        self._target: Target | None = None
        self._resources = ExitStack()
        self._initial_bytes = 0
        self.slowdown = max(1.0, statistics.median(measure_slowdown() for _ in range(5)))
        _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))

    def run(self, attack: Attack) -> Result:
        target = self._prepare(attack.operations[0].max_files)
        target.add_user(OWNER, VHOST, Access.ALL)
        target.add_user(ATTACKER, VHOST, attack.access)
        trial = Trial(target, attack, self.slowdown)
        is_healthy = False
        try:
            asyncio.run(trial.run())
            is_healthy = not trial.result.failures
        finally:
            if not is_healthy or target.read_memory() > self._initial_bytes + MAX_LEFTOVER_BYTES:
                self.close()
        return trial.result

    def _prepare(self, max_files: int) -> Target:
        if self._target is None or self._target.max_files != max_files:
            self.close()
            shutil.rmtree(self._home, ignore_errors=True)
            self._target = target = Target(self._home, max_files)
            self._resources.callback(target.close)
            target.start().add_user(BYSTANDER, BYSTANDER, Access.ALL)
            self._initial_bytes = target.read_memory()
        return self._target

    def close(self) -> None:
        self._resources.close()
        self._target = None


class TrialAborted(Exception):
    """The node is in a state in which the rest of the attack would show nothing new."""


class Trial:
    """One attack in three phases: setup, attack and undo. The bystander must work at the end of each."""

    def __init__(self, target: Target, attack: Attack, slowdown: float) -> None:
        self._target = target
        self._attack = attack
        self._slowdown = slowdown
        self._bystander = Bystander(target, target.ports["mqtt"])
        self._phase = "start"
        self._log = target.log_path(target.name)
        self._log_offset = self._log.stat().st_size
        self.result = Result(attack.name)

    async def run(self) -> None:
        target = self._target
        result = self.result
        remote = await asyncio.start_server(
            wire.serve_link, "127.0.0.1", wire.get_remote_port(), backlog=4096
        )
        with ExitStack() as stack:
            stack.callback(remote.close)
            stack.callback(self._bystander.stop)
            ports = dict(target.ports)
            if self._attack.operations[0].protocol is wire.HTTP:
                ports["http"] = stack.enter_context(management_api(target)).base_url.port or 0
            attacker = Attacker(ports)
            self._bystander.start()
            phases = asyncio.create_task(self._run_phases(attacker))
            try:
                deadline = time.monotonic() + WAIT_TIMEOUT_S
                while not phases.done():
                    if time.monotonic() > deadline:
                        raise TrialAborted(f"the attack did not end within {WAIT_TIMEOUT_S:g} s")
                    self._check_memory()
                    await asyncio.wait([phases], timeout=SAMPLE_INTERVAL_S)
                phases.result()
            except (TrialAborted, ControlError) as error:
                result.failures.append(f"{self._phase}: {error}")
                target.close()  # This also ends the calls that wait for the node.
            phases.cancel()
            await asyncio.gather(phases, return_exceptions=True)
            attacker.close()
            result.longest_wait_s = self._bystander.longest_wait_s
            if self._phase != "undo":
                result.refusal = attacker.refusal
            result.sent_bytes = attacker.sent_bytes
        self._bystander.join(0 if result.failures else WAIT_TIMEOUT_S)

    def _check_log(self) -> None:
        with self._log.open("rb") as log:
            log.seek(self._log_offset)
            text = log.read()
            self._log_offset = log.tell()
        for marker, failure in _LOGGED_FAILURES.items():
            if marker.encode() in text:
                excerpt = text[text.index(marker.encode()) :][:MAX_EXCERPT_BYTES].decode(errors="replace")
                raise TrialAborted(f"{failure}: {excerpt}")

    def _check_memory(self) -> None:
        if not self._target.running():
            raise TrialAborted("the node exited")
        self.result.peak_bytes = max(self.result.peak_bytes, self._target.read_memory())
        if self.result.peak_bytes > MEMORY_BYTES:
            raise TrialAborted(f"the node exceeded {MEMORY_BYTES // MIB} MiB")

    async def _run_phases(self, attacker: Attacker) -> None:
        attack = self._attack
        operation = self._attack.operations[0]
        is_mixed = attack.mode is Mode.REFUSED
        duration_s = operation.duration_s * DURATION_FACTORS.get(attack.mode, 1) * self._slowdown
        await self._probe()
        usage = await self._call(self._target.read_usage)
        if steps := QUEUE if is_mixed else operation.before:
            self._phase = "setup"
            await attacker.run_steps(steps)
            usage = await self._check_phase()

        self._phase = "attack"
        await self._run_for(attacker.run(attack), duration_s)
        has_traffic = bool(operation.after) and not is_mixed
        if has_traffic:
            await self._run_for(attacker.run_steps(operation.after), duration_s)
        stored = (await self._check_phase())["disk_used"] - usage["disk_used"]
        # A policy moves the owner's messages, which then take space twice for a while.
        can_store = attack.access in (Access.WRITE, Access.ALL, Access.POLICYMAKER) or has_traffic
        if stored > MAX_STORED_BYTES and not can_store:
            self.result.failures.append(f"attack: a client that may not publish stored {stored // MIB} MiB")

        self._phase = "undo"
        self.result.refusal = attacker.refusal
        if attack.mode is not Mode.LARGEST:  # In that mode, the deletion closes the connections.
            attacker.close()
            await self._wait_until_idle(duration_s)
        await self._call(lambda: self._target.control.call("delete_vhost", {"name": VHOST}))
        attacker.close()
        await self._wait_until_idle(duration_s)
        await self._check_phase()

    async def _run_for(self, work: Coroutine[Any, Any, None], duration_s: float) -> None:
        """Run ``work``, and wait for the node to process it, for at most ``duration_s`` in total.

        Time is the CPU time of the busier side, so that a busy machine does not weaken the attack. Wall time
        counts only while both sides are idle.
        """

        async def run_and_hold() -> None:
            await work
            await asyncio.sleep(duration_s if self._attack.operations[0].has_background_work else HOLD_S)
            await self._wait_until_idle(duration_s)

        task = asyncio.create_task(run_and_hold())
        used_s = 0.0
        try:
            while used_s < duration_s and not task.done():
                node_s = self._target.read_cpu_s()
                own_s = time.process_time()
                busy_s = self._target.read_busy_s()
                await asyncio.wait([task], timeout=IDLE_WINDOW_S)
                cpu_s = max(self._target.read_cpu_s() - node_s, time.process_time() - own_s)
                is_busy = max(cpu_s, self._target.read_busy_s() - busy_s) > IDLE_CORES * IDLE_WINDOW_S
                used_s += cpu_s if is_busy else IDLE_WINDOW_S
        finally:
            task.cancel()
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()

    async def _wait_until_idle(self, timeout_s: float) -> None:
        for _ in range(round(timeout_s / IDLE_WINDOW_S)):
            busy_s = self._target.read_busy_s()
            await asyncio.sleep(IDLE_WINDOW_S)
            if self._target.read_busy_s() - busy_s < IDLE_CORES * IDLE_WINDOW_S:
                return

    async def _check_phase(self) -> dict[str, Any]:
        """Check the longest turn and the bystander, and return the node's usage report."""
        await self._read_turn()
        await self._probe()
        return await self._read_turn()

    async def _read_turn(self) -> dict[str, Any]:
        usage: dict[str, Any] = await self._call(self._target.read_usage)
        turn_ms = usage["longest_turn_ms"]
        is_longest = turn_ms > max(MAX_TURN_MS * self._slowdown, self.result.longest_turn_ms)
        # The speed of a shared machine changes during a run.
        if is_longest and turn_ms > MAX_TURN_MS * measure_slowdown():
            self.result.failures.append(f"{self._phase}: a turn took {turn_ms:.0f} ms")
        self.result.longest_turn_ms = max(self.result.longest_turn_ms, turn_ms)
        return usage

    async def _probe(self) -> None:
        bystander = self._bystander
        bystander.is_probe_pending = True

        def is_done() -> bool:
            self._check_log()
            if bystander.failure:
                raise TrialAborted(bystander.failure)
            return not bystander.is_probe_pending

        await self._wait(is_done, "the bystander")

    async def _call(self, function: Callable[[], Any]) -> Any:
        def call_until_answered() -> Any:
            while True:
                try:
                    return function()
                except ControlError as error:
                    # The client's timeout is in wall time, which a busy machine can exceed.
                    if error.code != "unavailable" or not self._target.running():
                        raise

        call = asyncio.ensure_future(asyncio.to_thread(call_until_answered))
        try:
            await self._wait(call.done, "the control API")
            return call.result()
        finally:
            call.cancel()

    async def _wait(self, is_done: Callable[[], bool], subject: str) -> None:
        started_at = time.monotonic()
        started_cpu_s = self._target.read_cpu_s()
        while not is_done():
            cpu_s = self._target.read_cpu_s() - started_cpu_s
            elapsed_s = time.monotonic() - started_at
            # An idle node uses little CPU time, so only wall time shows that it withholds a reply.
            if cpu_s > MAX_WAIT_CPU_S * self._slowdown or elapsed_s > 3 * MAX_WAIT_CPU_S * self._slowdown:
                raise TrialAborted(
                    f"{subject} got no reply in {elapsed_s:.0f} s and {cpu_s:.1f} s of CPU time"
                )
            await asyncio.sleep(SAMPLE_INTERVAL_S)
