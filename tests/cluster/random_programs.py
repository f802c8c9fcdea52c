"""Fuzz a real cluster with random AMQP programs and control API calls. No node may be harmed.

``python -m tests.cluster.random_programs --seed 1 --seconds 600`` runs programs for that long;
``test_random_programs.py`` runs a few. After each program, all nodes must be running, no log may contain a
traceback, and no queue may be fenced. Errors that the broker reports to the clients are ignored.
"""

from __future__ import annotations

import argparse
import contextlib
import re
import struct
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st

from brokers.embedded.engine.control.protocol import ControlError
from tests.bench.rawclient import RawClient, frame, method
from tests.cluster.harness import Cluster
from tests.unit.engine import value_strategies

FAILURES = (AssertionError, ControlError, OSError)
VHOST = "random"
QUEUES = (b"q", b"dead", b"other", b"memory")
EXCHANGES = (
    b"",
    b"dlx",
    b"late",
    b"amq.headers",
    b"amq.fanout",
    b"amq.topic",
    b"amq.rabbitmq.trace",
    b"amq.rabbitmq.event",
)
TYPES = (
    b"direct",
    b"fanout",
    b"topic",
    b"headers",
    b"x-delayed-message",
    b"x-consistent-hash",
    b"x-message-deduplication",
    b"x-local-random",
    b"x-modulus-hash",
    b"x-random",
    b"nonsense",
)
NOWAIT = 0x10
"""The no-wait flag of ``queue.declare`` and ``exchange.declare``."""
PING = method(20, 20, b"\1")
"""channel.flow, which the broker answers only after processing everything before it."""
PING_TIMEOUT_S = 2.0
"""How long a client waits for the reply to ``PING``."""
MAX_STEPS = 60
"""The maximum number of random steps in one program."""
SLOW_TURN_MS = 100.0
"""The duration above which an event loop turn counts as slow."""

Draw = Callable[[st.SearchStrategy[Any]], Any]


class Settlement(NamedTuple):
    """An ack (80), reject (90) or nack (120) of one of the client's unacked messages."""

    which: int
    kind: int
    flags: int


class Call(NamedTuple):
    """A call of the control API."""

    name: str
    params: dict[str, Any]


Step = tuple[int, bytes | Settlement] | Call
"""A client's frames or settlement, or an operator's control API call."""


def shortstr(text: bytes) -> bytes:
    """Encode an AMQP short string."""
    return bytes((len(text),)) + text


class ReconnectingClient:
    """A client that reopens closed channels and connections, and tracks its unacked delivery tags."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._raw = RawClient(port, vhost=VHOST)
        self.tags: list[int] = []
        self._answered = False

    def close(self) -> None:
        """Close the socket without an AMQP close handshake."""
        self._raw.socket.close()

    def send(self, data: bytes | Settlement) -> None:
        """Send ``data`` and a ping, then process incoming frames until the ping is answered."""
        if isinstance(data, Settlement):
            tag = self.tags.pop(data.which % len(self.tags)) if self.tags else data.which
            data = method(60, data.kind, tag.to_bytes(8, "big") + bytes((data.flags,)))
        with contextlib.suppress(OSError):
            self._raw.socket.sendall(data + PING)
        self._answered = False
        self._raw.socket.settimeout(PING_TIMEOUT_S)
        try:
            while not self._answered:
                for kind, payload in self._raw.frames():
                    if kind == 1:
                        self._handle_method(payload)
        except TimeoutError:  # For example, a queue has no leader. The channel resumes later.
            return
        except OSError:
            self.close()
            self._raw = RawClient(self._port, vhost=VHOST)
            self.tags.clear()

    def _handle_method(self, payload: bytes) -> None:
        method_id = struct.unpack_from(">HH", payload)
        if method_id == (60, 60):
            self.tags.append(int.from_bytes(payload[5 + payload[4] :][:8], "big"))
        elif method_id == (60, 71):
            self.tags.append(int.from_bytes(payload[4:12], "big"))
        elif method_id == (20, 21):
            self._answered = True
        elif method_id == (20, 40):
            self.tags.clear()
            self._raw.socket.sendall(method(20, 41) + method(20, 10, b"\0") + PING)
        elif method_id == (10, 50):
            self._raw.socket.sendall(method(10, 51, channel=0))


# Client actions. Each returns the frames of one step.


def declare_queue(draw: Draw) -> bytes:
    flags = draw(st.sampled_from((2, 2, 2, 0, 4, 8, 10, 1, 2 | NOWAIT)))
    return method(
        50, 10, b"\0\0" + _queue(draw) + bytes((flags,)) + _table(draw, value_strategies.queue_arguments)
    )


def declare_exchange(draw: Draw) -> bytes:
    kind = draw(st.sampled_from(TYPES))
    flags = draw(st.sampled_from((0, 2, 2, 4, 8, 1)))
    name = shortstr(draw(st.sampled_from(EXCHANGES[1:3])))
    return method(
        40,
        10,
        b"\0\0" + name + shortstr(kind) + bytes((flags,)) + _table(draw, value_strategies.exchange_arguments),
    )


def bind(draw: Draw) -> bytes:
    arguments = _table(draw, value_strategies.binding_arguments)
    unbind = draw(st.integers(0, 4)) == 0
    names = b"\0\0" + _queue(draw) + _exchange(draw) + _key(draw)
    return method(50, 50, names + arguments) if unbind else method(50, 20, names + b"\0" + arguments)


def publish(draw: Draw) -> bytes:
    body = draw(st.sampled_from((b"", b"x", b"{}", b'{"a": NaN}', b"y" * 5000)))
    header = draw(
        value_strategies.properties.map(
            lambda properties: value_strategies.content_header(properties, len(body))
        )
    )
    exchange = shortstr(b"") if draw(st.booleans()) else _exchange(draw)
    route = b"\0\0" + exchange + _key(draw) + draw(st.sampled_from((b"\0",) * 9 + (b"\1", b"\2")))
    frames = method(60, 40, route) + frame(2, 1, header) + (frame(3, 1, body) if body else b"")
    return frames * draw(st.sampled_from((1, 1, 3, 50)))


def get(draw: Draw) -> bytes:
    return method(60, 70, b"\0\0" + _queue(draw) + bytes((draw(st.integers(0, 1)),)))


def consume(draw: Draw) -> bytes:
    tag = draw(st.sampled_from((b"", b"a", b"b")))
    flags = draw(st.sampled_from((0, 0, 0, 2, 4, 8)))
    arguments = _table(draw, value_strategies.consumer_arguments)
    return method(60, 20, b"\0\0" + _queue(draw) + shortstr(tag) + bytes((flags,)) + arguments)


def settle(draw: Draw) -> Settlement:
    kinds = ((80, 0), (80, 1), (90, 0), (90, 1), (120, 0), (120, 1), (120, 2), (120, 3))
    return Settlement(draw(st.integers(0, 50)), *draw(st.sampled_from(kinds)))


def misc_method(draw: Draw) -> bytes:
    """Draw one of the methods that need no generated arguments."""
    queue = _queue(draw)
    return draw(
        st.sampled_from(
            (
                method(60, 110, b"\1"),  # recover
                method(60, 110, b"\0"),
                method(60, 30, shortstr(b"a") + b"\0"),  # cancel
                method(60, 10, b"\0\0\0\0\0\1\0"),  # qos
                method(60, 10, b"\0\0\0\0\0\3\1"),
                method(85, 10, b"\0"),  # confirm.select
                method(90, 10),  # tx.select, commit, rollback
                method(90, 20),
                method(90, 20),
                method(90, 30),
                method(50, 30, b"\0\0" + queue + b"\0"),  # purge
                method(50, 40, b"\0\0" + queue + b"\0"),  # delete
                method(50, 40, b"\0\0" + queue + b"\2"),
                method(40, 20, b"\0\0" + shortstr(b"late") + b"\0"),
                method(20, 40, b"\0\0" + shortstr(b"") + b"\0\0\0\0")
                + method(20, 10, b"\0"),  # another channel
            )
        )
    )


def _queue(draw: Draw) -> bytes:
    return shortstr(draw(st.sampled_from(QUEUES)))


def _exchange(draw: Draw) -> bytes:
    return shortstr(draw(st.sampled_from(EXCHANGES)))


def _key(draw: Draw) -> bytes:
    texts = tuple(text.encode()[:255] for text in value_strategies.TEXTS)
    return shortstr(draw(st.sampled_from((*QUEUES * 8, *texts, b"\xff"))))


def _table(draw: Draw, fields: st.SearchStrategy[dict[bytes, bytes]]) -> bytes:
    return value_strategies.table({} if draw(st.booleans()) else draw(fields))


CLIENT_ACTIONS = (
    declare_queue,
    declare_exchange,
    bind,
    *(publish,) * 4,
    get,
    get,
    consume,
    *(settle,) * 4,
    misc_method,
)

# Operator actions: a control API method and its parameters.

_json = st.one_of(
    st.sampled_from(
        (
            *value_strategies.NUMBERS,
            *value_strategies.TEXTS,
            None,
            True,
            1.5,
            float("inf"),
            float("nan"),
            [],
            {},
            ["x"],
        )
    ),
    st.sampled_from((0, 1, 2, 1000, "dlx", "dead", "drop-head", "reject-publish-dlx")),
)
_definition = st.dictionaries(
    st.sampled_from([name.decode().removeprefix("x-") for name in value_strategies.QUEUE_ARGUMENTS]),
    _json,
    max_size=3,
)
_arguments = st.dictionaries(
    st.sampled_from([name.decode() for name in value_strategies.QUEUE_ARGUMENTS]), _json, max_size=3
)
_number = st.sampled_from((0, 0, 0, 1, 2, 50, *value_strategies.NUMBERS))
_policy = {"name": st.just("p"), "pattern": st.sampled_from((".*", "q", "(")), "definition": _definition}
_bodies = {"payload": st.sampled_from(("", "x", "e30=", *value_strategies.TEXTS)), "properties": st.dictionaries(
    st.sampled_from(("headers", "expiration", "priority", "timestamp", "delivery_mode", "n")), _json, max_size=3
)}  # fmt: skip
_QUEUE = {"name": st.sampled_from([queue.decode() for queue in QUEUES])}
_SOURCE = {"source": st.sampled_from([name.decode() for name in EXCHANGES]), "kind": st.just("queue")}
OPERATOR_CALLS: tuple[tuple[str, dict[str, st.SearchStrategy[Any]]], ...] = (
    ("set_policy", _policy),
    ("set_operator_policy", _policy),
    ("delete_policy", {"name": st.just("p")}),
    ("declare_queue", {**_QUEUE, "arguments": _arguments}),
    ("bind", {**_SOURCE, "destination": _QUEUE["name"], "arguments": _arguments}),
    ("publish", {"routing_key": _QUEUE["name"], **_bodies}),
    ("snapshot", {}),
    ("queue", _QUEUE),
    ("queue_settings", _QUEUE),
    ("history", {**_QUEUE, "first": _number}),
    ("message", {**_QUEUE, "position": _number}),
    ("timeline", _QUEUE),
    ("queue_cursor", _QUEUE),
    ("browse", {**_QUEUE, "from": _number, "max_bytes": _number}),
    ("browse_count", _QUEUE),
    ("message_groups", _QUEUE),
    ("dead_letter_queues", {}),
    ("dead_letter_groups", _QUEUE),
    ("redrive", {**_QUEUE, "run": st.just("r")}),
    ("discard", {**_QUEUE, "run": st.just("d")}),
    ("count_returned", {**_QUEUE, "run": st.just("r"), "from": _number}),
    ("replay_plan", {**_QUEUE, "first": _number}),
    ("trace", {"exchange": _SOURCE["source"], "headers": st.dictionaries(st.just("n"), _json)}),
    ("find_exchanges", {"query": st.just({})}),
    ("definitions", {}),
    ("list_consumers", {}),
    ("list_channels", {}),
)


def setup_steps(draw: Draw) -> list[Step]:
    """Return steps that declare queues with mostly valid arguments, so that later steps have an effect."""
    steps: list[Step] = [
        (
            0,
            method(
                40, 10, b"\0\0" + shortstr(b"dlx") + shortstr(b"fanout") + b"\2" + value_strategies.table({})
            ),
        )
    ]
    for queue in QUEUES:
        arguments = {
            b"x-dead-letter-exchange": value_strategies.encode_value("dlx" if queue != b"dead" else "")
        }
        for name in draw(st.lists(st.sampled_from(sorted(value_strategies.QUEUE_ARGUMENTS)), max_size=3)):
            arguments[name] = draw(value_strategies.QUEUE_ARGUMENTS[name])
        flags = b"\4" if queue == b"memory" else b"\2"
        steps.append((0, method(50, 40, b"\0\0" + shortstr(queue) + b"\0")))
        steps.append(
            (0, method(50, 10, b"\0\0" + shortstr(queue) + flags + value_strategies.table(arguments)))
        )
    bound = (
        b"\0\0" + shortstr(b"dead") + shortstr(b"dlx") + shortstr(b"") + b"\0" + value_strategies.table({})
    )
    return [*steps, (0, method(50, 20, bound)), (1, method(60, 10, b"\0\0\0\0\0\5\0"))]


@st.composite
def programs(draw: Draw) -> list[Step]:
    """Generate the steps of two clients and an operator."""

    def step() -> Step:
        if draw(st.integers(0, 9)) == 9:
            name, params = draw(st.sampled_from(OPERATOR_CALLS))
            return Call(name, {key: draw(strategy) for key, strategy in params.items()})
        return draw(st.integers(0, 1)), draw(st.sampled_from(CLIENT_ACTIONS))(draw)

    return setup_steps(draw) + [step() for _ in range(draw(st.integers(10, MAX_STEPS)))]


def backup_and_restore(cluster: Cluster) -> None:
    """Back up every queue in the virtual host and write the messages back, as a restore does."""
    call = cluster.control.call
    blocks = []
    for row in cluster.snapshot()["queues"]:
        if row["vhost"] != VHOST or row["leader"] is None:
            continue
        key = {"vhost": VHOST, "name": row["name"]}
        (opened,) = call("backup_open", {"queues": [[VHOST, row["name"]]]}, node=row["leader"])["queues"]
        params = {"identity": opened["identity"], "runs": opened["runs"]}
        blocks.append((key, row["leader"], call("backup_read", params, node=row["leader"])["data"]))
    for serial, (key, leader, data) in enumerate(blocks, 1):
        if data:
            call(
                "backup_write",
                {**key, "origin": time.time_ns(), "serial": 1, "data": data, "mark": f"b{serial}"},
                node=leader,
            )


@dataclass
class Report:
    """Statistics of the programs run so far."""

    programs: int = 0
    steps: int = 0
    longest_turn_ms: dict[str, float] = field(default_factory=dict)
    """The longest event loop turn of each node."""


class ProgramRunner:
    """Runs programs on one cluster and checks the nodes after each."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.report = Report()
        self._log_offsets = dict.fromkeys(cluster.names, 0)
        self._create_vhost()

    def _create_vhost(self) -> None:
        self.cluster.control.call("set_vhost", {"name": VHOST})
        full_access = dict.fromkeys(("configure", "write", "read"), ".*")
        self.cluster.control.call("set_permissions", {"user": "guest", "vhost": VHOST, **full_access})

    def run_program(self, steps: list[Step]) -> None:
        """Run one program. Raise AssertionError if it harmed a node."""
        nodes = self.cluster.config.nodes
        clients = [
            ReconnectingClient(nodes[(self.report.programs + index) % len(nodes)].amqp) for index in range(2)
        ]
        for step in steps:
            if isinstance(step, Call):
                # JSON cannot represent some values.
                with contextlib.suppress(ControlError, ValueError):
                    self.cluster.control.call(step.name, {"vhost": VHOST, **step.params})
            else:
                clients[step[0]].send(step[1])
        for client in clients:
            client.close()
        with contextlib.suppress(ControlError):
            backup_and_restore(self.cluster)
        self.report.programs += 1
        self.report.steps += len(steps)
        self.check()
        if self.report.programs % 20 == 0:
            self.cluster.control.call("delete_vhost", {"name": VHOST})
            self._create_vhost()

    def check(self) -> None:
        """Raise AssertionError if a node has exited, logged a traceback, or fenced a queue."""
        assert self.cluster.running() == self.cluster.names, self.cluster.log_tails()
        for name in self.cluster.names:
            with self.cluster.log_path(name).open("rb") as log:
                log.seek(self._log_offsets[name])
                text = log.read()
            self._log_offsets[name] += len(text)
            traceback_match = re.search(rb"(?s).{0,300}Traceback.{0,6000}", text)
            assert traceback_match is None, (
                f"{name}: {traceback_match[0].decode(errors='replace')}" if traceback_match else ""
            )
            usage = self.cluster.control.call("node_usage", {"node": name})
            self.report.longest_turn_ms[name] = max(
                self.report.longest_turn_ms.get(name, 0.0), usage["longest_turn_ms"]
            )
        assert not any(row["fenced"] for row in self.cluster.snapshot()["nodes"])


def run(runner: ProgramRunner, seed_value: int, count: int, deadline: float = float("inf")) -> None:
    """Run up to ``count`` programs generated from ``seed_value`` before the deadline. Raise the first failure."""
    failed: list[Exception] = []

    @seed(seed_value)
    @settings(
        max_examples=count,
        deadline=None,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    @given(programs())
    def programs_of_seed(steps: list[Step]) -> None:
        if failed or time.monotonic() > deadline:
            return
        try:
            runner.run_program(steps)
        except FAILURES as error:  # Stored, so that the program is not run again.
            failed.append(error)

    programs_of_seed()
    if failed:
        raise failed[0]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.cluster.random_programs", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed; later seeds are consecutive")
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--keep-going", action="store_true", help="start a new cluster after a failure")
    options = parser.parse_args()
    deadline = time.monotonic() + options.seconds
    seed_value = options.seed
    failures = 0
    while time.monotonic() < deadline:
        with tempfile.TemporaryDirectory() as home, Cluster(Path(home)) as cluster:
            runner = ProgramRunner(cluster.start())
            try:
                while time.monotonic() < deadline:
                    run(runner, seed_value, 50, deadline)
                    seed_value += 1
                    print(f"up to seed {seed_value}: {runner.report}", flush=True)
            except FAILURES as error:
                failures += 1
                print(f"seed {seed_value} failed: {error!r:.8000}", flush=True)
                seed_value += 1
            if failures and not options.keep_going:
                break
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
