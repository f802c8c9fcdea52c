"""Pauses a shovel or a federation upstream, for which RabbitMQ has no command, without deleting it.

The source URIs point to a host that cannot exist (RFC 2606). An option that RabbitMQ ignores keeps the original
address, reconnect delay and protocol, so the definition on RabbitMQ is enough to resume the link.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final
from urllib.parse import quote, unquote

from brokers.adapters.compat.rows import Row
from brokers.embedded.engine.core.links.uri import map_uris

PAUSED_HOST: Final = "paused.invalid"
PAUSED_RECONNECT_DELAY_S: Final = 86_400
"""RabbitMQ logs an error for each attempt to connect."""
_DELAY_KEY: Final = "reconnect-delay"
_PROTOCOL_KEY: Final = "src-protocol"
_SOURCE_KEYS: Final = ("src-uri", "uri")
_URI: Final = re.compile(r"(?P<start>\w+://(?:[^/?]*@)?)(?P<address>[^/?]*)(?P<rest>.*)")
_PAUSED_URI: Final = re.compile(
    rf"(?P<start>\w+://(?:[^/?]*@)?){re.escape(PAUSED_HOST)}(?P<rest>.*)"
    r"[?&]original=(?P<address>[^&,]*),(?P<delay>[0-9.]*)(?P<local>,local)?"
)


def is_paused(value: Row) -> bool:
    return _match_paused_source(value) is not None


def as_paused(value: Row) -> Row:
    """Return the definition of a link that cannot reach its source. A paused definition stays as it is."""
    # The local protocol ignores the host, so the shovel would still run.
    is_local = value.get(_PROTOCOL_KEY) == "local"
    changes = {_DELAY_KEY: PAUSED_RECONNECT_DELAY_S} | ({_PROTOCOL_KEY: "amqp091"} if is_local else {})

    def convert(key: str, uri: str) -> str:
        if key not in _SOURCE_KEYS or not (parts := _URI.fullmatch(uri)):
            return uri
        option = (
            f"original={quote(parts['address'], safe='')},{value.get(_DELAY_KEY, '')}{',local' * is_local}"
        )
        return f"{parts['start']}{PAUSED_HOST}{parts['rest']}{'&' if '?' in uri else '?'}{option}"

    return value if is_paused(value) else {**map_uris(value, convert), **changes}


def as_resumed(value: Row) -> Row:
    """Return the definition that ``as_paused`` was given. Any other definition stays as it is."""

    def convert(_key: str, uri: str) -> str:
        parts = _PAUSED_URI.fullmatch(uri)
        return f"{parts['start']}{unquote(parts['address'])}{parts['rest']}" if parts else uri

    if (paused := _match_paused_source(value)) is None:
        return value
    resumed: dict[str, Any] = map_uris(value, convert) | ({_PROTOCOL_KEY: "local"} if paused["local"] else {})
    resumed.pop(_DELAY_KEY, None)
    return resumed | ({_DELAY_KEY: json.loads(paused["delay"])} if paused["delay"] else {})


def _match_paused_source(value: Row) -> re.Match[str] | None:
    uris = next((value[key] for key in _SOURCE_KEYS if key in value), None)
    return _PAUSED_URI.fullmatch(str(uris[0] if isinstance(uris, list) and uris else uris))
