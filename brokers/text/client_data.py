"""The data of clients that errors quote, such as routing keys, properties and raw bytes.

``str``, ``repr`` and f-strings give a placeholder, so logs, events and alerts are safe without further code::

    text = quote("the topic '{topic}' is invalid", topic=ClientData(topic, ROUTING_KEY))
    str(text)  # "the topic '[client data]' is invalid"
    text.reveal()  # for the client that sent the topic

``redact_client_data`` gives the same result for the errors of RabbitMQ and of release 1.0.0.

See docs/design/scheduling.md#refusals.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from string import Formatter
from typing import Final

PLACEHOLDER: Final = "[client data]"
ROUTING_KEY: Final = "routing_key"


@dataclass(frozen=True, slots=True, repr=False)
class ClientData:
    """A value that a client has sent, and that can be part of a message."""

    value: str
    field: str = ""
    """The header or property of which ``value`` is the whole value, or ``ROUTING_KEY``.

    Leave it empty for raw bytes, and for shortened or escaped text, in which no masking rule can find its values.
    """

    def __repr__(self) -> str:
        return PLACEHOLDER


@dataclass(frozen=True, slots=True, repr=False)
class ClientText:
    """A text that quotes ``ClientData``. Create it with ``quote``."""

    parts: tuple[str | ClientData, ...]

    @classmethod
    def from_error(cls, error: Exception) -> ClientText:
        """Return the text of ``error``. All of it counts as client data, unless it was raised with ``quote``."""
        if error.args and isinstance(error.args[0], ClientText):
            return error.args[0]
        return cls((ClientData(str(error)),))

    def __str__(self) -> str:
        return "".join(map(str, self.parts))

    def __repr__(self) -> str:
        return repr(str(self))

    @property
    def data(self) -> tuple[ClientData, ...]:
        return tuple(part for part in self.parts if isinstance(part, ClientData))

    def reveal(self) -> str:
        """Return the complete text. Send it only to the client that the data came from."""
        return "".join(part if isinstance(part, str) else part.value for part in self.parts)


def quote(template: str, **values: str | int | ClientData | ClientText) -> ClientText:
    """Fill in the ``{name}`` fields of the constant ``template``. Plain values are shown to all users."""
    parts: list[str | ClientData] = []
    for literal, name, _, _ in Formatter().parse(template):
        parts.append(literal)
        value = "" if name is None else values[name]
        if isinstance(value, ClientText):
            parts += value.parts
        else:
            parts.append(value if isinstance(value, ClientData) else str(value))
    return ClientText(tuple(parts))


def to_client_text(text: str | ClientText) -> ClientText:
    """Return ``text`` as a ``ClientText``. A plain string quotes no client data."""
    return ClientText((text,)) if isinstance(text, str) else text


def _between(start: str, end: str = "(?!)") -> re.Pattern[str]:
    """Match from ``start`` to the last ``end``, which the data can contain, and which a cut text can lack."""
    end_of_logged_refusal = r" \(reason \w+, target "
    return re.compile(
        f"({start})(?!{re.escape(PLACEHOLDER)})(?:.*(?={end})|.*(?={end_of_logged_refusal})|.+)", re.DOTALL
    )


_QUOTE: Final = r"\\?'"
"""A log line can contain the ``repr`` of an error text."""
_FOREIGN_QUOTATIONS: Final = (
    # RabbitMQ's wording, which release 1.0.0 shares.
    _between(f"user_id property set to {_QUOTE}", f"{_QUOTE} but authenticated user was "),
    _between(f"access to topic {_QUOTE}", f"{_QUOTE} in exchange "),
    _between(f"invalid expiration {_QUOTE}"),
    _between("octets = <<(?!>>)", ">>"),
    # Messages in the crash reason of one of RabbitMQ's shovels or federation links.
    _between(r"\{(?:amqp_msg|content|mc|'P_basic'|'basic\.(?:publish|deliver|return)'),"),
    # Release 1.0.0: AMQP, STOMP, MQTT and links. This list never grows, because later releases use ``quote``.
    _between("bad protocol header "),
    _between(r"closed by client: \d+ (?=.)"),
    _between(r"does not fit (?:a \w+|\d+ octets): "),
    _between(r"503 [A-Z][a-z][A-Za-z ]{1,40} - (?=\\?['\"])"),
    _between("FRAME_ERROR - a header of a ", " frame has no colon"),
    _between("FRAME_ERROR - a header has the undefined escape sequence "),
    _between("FRAME_ERROR - content-length ", " is not a number of bytes"),
    _between("TOPIC_NAME_INVALID - the topic ", " must be 1 to "),
    _between("TOPIC_FILTER_INVALID - "),
    _between("the client cannot receive a message for "),
    _between("PROTOCOL_ERROR - the response topic ", " is not a valid topic name"),
    _between("PROTOCOL_ERROR - the protocol name is "),
    _between("the retained value of ", " is unknown: "),
    _between("message for exchange .{1,1100}? with routing key ", ": a queue is full|: its | is unroutable"),
    _between(r"its route or properties cannot be edited \(", r"\)"),
)


def redact_client_data(text: str) -> str:
    """Replace the client data in an error of RabbitMQ or of release 1.0.0. Return other text as it is."""
    for pattern in _FOREIGN_QUOTATIONS:
        if pattern.search(text):
            text = pattern.sub(rf"\1{PLACEHOLDER}", text)
    return text
