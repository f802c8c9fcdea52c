"""A STOMP client that drives a front end on a recording broker."""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import Any

from brokers.embedded.engine.core.amqp.constants import ConnectionSettings
from brokers.embedded.engine.core.amqp.translation import TranslatedConnection
from brokers.embedded.engine.core.stomp.frames import Frame, Parser, encode_frame
from brokers.embedded.engine.core.stomp.front_end import StompFrontEnd, StompSettings
from tests.unit.engine.amqp.recording import RecordingBroker


def frame(command: str, body: bytes = b"", **headers: object) -> bytes:
    """Encode a frame. Underscores in the names of ``headers`` stand for hyphens."""
    return encode_frame(
        command, {name.replace("_", "-"): str(value) for name, value in headers.items()}, body
    )


def parse(*chunks: bytes, max_body_bytes: int = 1 << 30) -> list[Frame]:
    parser = Parser(max_body_bytes)
    frames = []
    for chunk in chunks:
        position = 0
        while position < len(chunk):
            position += parser.feed(chunk, position)
            if parser.complete is not None:
                frames.append(parser.complete)
                parser.reset()
                position += 1
    return frames


class StompDriver:
    def __init__(self, **settings: Any) -> None:
        self.broker = RecordingBroker()
        self.broker.exchanges.add("amq.topic")
        numbers = count(1)
        self.connection = TranslatedConnection(
            partial(StompFrontEnd, StompSettings(**settings)),
            self.broker,
            ConnectionSettings(token=lambda: f"token{next(numbers)}"),
            peer="127.0.0.1:5",
            loopback=True,
            tls=False,
            now=0.0,
        )

    def exchange(self, *data: bytes) -> list[Frame]:
        """Send ``data`` in one read, and return the output since the last call."""
        if data:
            self.connection.receive(b"".join(data), self.connection.now)
        frames = [parse(bytes(item)) for item in self.connection.take_output()]
        return [only for (only,) in frames]  # A WebSocket message must hold exactly one frame.

    def replies(self, *data: bytes) -> list[str]:
        """Like ``exchange``, but summarize each frame by its error message and its receipt."""
        names = ("message", "receipt-id")
        return [
            " ".join([reply.command, *filter(None, map(reply.headers.get, names))])
            for reply in self.exchange(*data)
        ]

    def published(self) -> list[bytes]:
        return [call[5] for call in self.broker.calls_of("publish")]

    def methods(self) -> list[Any]:
        return [call[2] for call in self.broker.calls if call[0] in ("call", "consume")]


def connected(**settings: Any) -> StompDriver:
    client = StompDriver(**settings)
    assert client.replies(frame("CONNECT", accept_version="1.2")) == ["CONNECTED"]
    return client
