"""Remote control for AMQP client libraries.

A driver is a process that wraps a client library (``pika_driver.py``, ``node/driver.js``,
``java/Driver.java``). It reads one command per line and writes one reply per line. Asynchronous events
(deliveries, returns, closes) are also lines. Each line holds form-encoded ``key=value`` pairs, so that no
language needs a JSON parser:

- command: ``id``, ``do`` (the verb), ``c`` (connection) or ``ch`` (channel), and arguments. Flags are 0 or 1.
  Table entries are ``a.<name>``, with the value prefixed by ``i:`` (integer), ``b:`` (boolean), ``s:``
  (string) or ``l:`` (comma-separated strings).
- reply: ``re`` (the command's id) and fields, or ``error``, ``code`` and ``text``.
- event: ``event`` (deliver, return, cancel, closed, disconnected), ``ch`` or ``c``, and fields. Headers are
  ``h.<name>``; nested values have a path of names and indexes (``h.x-death.0.reason``).
"""

from __future__ import annotations

import subprocess
import threading
from collections import defaultdict, deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlencode

from brokers.embedded.supervisor.child import terminate_with_parent
from tests.timeouts import WAIT_TIMEOUT_S

Fields = dict[str, str]


class CommandError(Exception):
    """The broker or the client library rejected a command."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(f"{code} {text}")
        self.code = code
        self.text = text


class Driver:
    """A driver process. Only one test may use it at a time."""

    def __init__(self, command: Sequence[str], folder: Path) -> None:
        self._process = subprocess.Popen(
            command,
            cwd=folder,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            preexec_fn=terminate_with_parent(),
        )
        self._line_received = threading.Condition()
        self._replies: dict[str, Fields] = {}
        self._events: defaultdict[str, deque[Fields]] = defaultdict(deque)
        self._last_command_id = 0
        self._name_counter = 0
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            fields = dict(parse_qsl(line.rstrip("\n"), keep_blank_values=True))
            with self._line_received:
                if "re" in fields:
                    self._replies[fields["re"]] = fields
                else:
                    self._events[fields.get("ch") or fields["c"]].append(fields)
                self._line_received.notify_all()

    def call(self, do: str, table: dict[str, Any] | None = None, **fields: object) -> Fields:
        """Execute a command and return the reply. Raise ``CommandError`` if it is rejected."""
        self._last_command_id += 1
        number = str(self._last_command_id)
        request = {"id": number, "do": do} | {key: _encode_value(value) for key, value in fields.items()}
        request |= {f"a.{key}": _encode_table_value(value) for key, value in (table or {}).items()}
        assert self._process.stdin is not None
        self._process.stdin.write(urlencode(request) + "\n")
        self._process.stdin.flush()
        with self._line_received:
            assert self._line_received.wait_for(lambda: number in self._replies, WAIT_TIMEOUT_S), (
                f"no reply to {request}"
            )
            reply = self._replies.pop(number)
        if "error" in reply:
            raise CommandError(int(reply["code"]), reply["text"])
        return reply

    def name(self, prefix: str) -> str:
        """Return a unique name."""
        self._name_counter += 1
        return f"{prefix}{self._name_counter}"

    def event(self, source: str, kind: str, timeout: float = WAIT_TIMEOUT_S) -> Fields:
        """Wait for the next event of a channel or connection and assert that it is of type ``kind``."""
        events = self._events[source]
        with self._line_received:
            assert self._line_received.wait_for(lambda: bool(events), timeout), (
                f"no {kind} event was received"
            )
            event = events.popleft()
        assert event["event"] == kind, event
        return event

    def is_quiet(self, source: str, seconds: float = 0.1) -> bool:
        """Return whether a channel or connection has no event for ``seconds``."""
        events = self._events[source]
        with self._line_received:
            return not self._line_received.wait_for(lambda: bool(events), seconds)

    def stop(self) -> None:
        """Stop the driver process."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        try:
            self._process.wait(5)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()


class Channel:
    """A channel of a driver's connection."""

    def __init__(self, driver: Driver, connection: str, confirm: bool) -> None:
        self.driver = driver
        self.name = driver.name("ch")
        driver.call("channel", c=connection, ch=self.name, confirm=confirm)

    def __call__(self, do: str, table: dict[str, Any] | None = None, **fields: Any) -> Fields:
        return self.driver.call(do, table, ch=self.name, **fields)

    def publish(
        self,
        key: str,
        body: str = "",
        exchange: str = "",
        table: dict[str, Any] | None = None,
        **fields: object,
    ) -> None:
        self("publish", table, exchange=exchange, key=key, body=body, persistent=True, **fields)

    def confirmed(self) -> bool:
        """Wait for confirms and return whether no message was nacked."""
        return self("confirmed")["nacked"] == "0"

    def event(self, kind: str, timeout: float = WAIT_TIMEOUT_S) -> Fields:
        return self.driver.event(self.name, kind, timeout)

    def bodies(self, count: int) -> list[str]:
        """Return the bodies of the next ``count`` deliveries."""
        return [self.event("deliver")["body"] for _ in range(count)]

    def is_quiet(self, seconds: float = 0.1) -> bool:
        return self.driver.is_quiet(self.name, seconds)

    def count(self, queue: str) -> int:
        return int(self("queue_declare", name=queue, passive=True)["messages"])


def _encode_value(value: object) -> str:
    return str(int(value)) if isinstance(value, bool) else str(value)


def _encode_table_value(value: object) -> str:
    if isinstance(value, list):
        return f"l:{','.join(value)}"
    kind = "b" if isinstance(value, bool) else "i" if isinstance(value, int) else "s"
    return f"{kind}:{_encode_value(value)}"
