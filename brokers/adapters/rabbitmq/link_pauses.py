"""Pauses a shovel or a federation upstream, for which RabbitMQ has no command, without deleting it.

The source URIs point to a host that cannot exist (RFC 2606). An option that RabbitMQ ignores keeps the original
address, reconnect delay and protocol, so no part of the definition is lost.

Any policymaker can write that option, and RabbitMQ does not check the access to the virtual host of a URI that has
a host. The console resumes and copies links as an administrator, so the option ends with a signature of the link's
name and whole definition. A link without a valid signature is an ordinary link.
See docs/design/operations.md#migration.
"""

from __future__ import annotations

import hmac
import json
import re
from dataclasses import dataclass, field
from typing import Any, Final
from urllib.parse import quote, unquote

from brokers.adapters.interfaces.shovels import LinkKey
from brokers.domain.definition_items import Row
from brokers.domain.errors import RequestRejected
from brokers.embedded.engine.core.links.uri import list_uris, map_uris
from brokers.text.json_input import load_json
from brokers.text.translatable import gettext as _

PAUSED_HOST: Final = "paused.invalid"
PAUSED_RECONNECT_DELAY_S: Final = 86_400
"""RabbitMQ logs an error for each attempt to connect."""
_DELAY_KEY: Final = "reconnect-delay"
_PROTOCOL_KEY: Final = "src-protocol"
_SOURCE_KEYS: Final = ("src-uri", "uri")
_OPTION: Final = "original="
_URI: Final = re.compile(r"(?P<start>\w+://(?:[^/?]*@)?)(?P<address>[^/?]*)(?P<rest>.*)", re.DOTALL)
_ORIGINAL: Final = re.compile(
    r"(?P<address>[^,]*),(?P<delay>(?:-?(?:0|[1-9][0-9]{0,30})(?:\.[0-9]{1,30})?(?:e[+-][0-9]{1,3})?)?)"
    r"(?P<local>,local)?,(?P<signature>[0-9a-f]{64})"
)


@dataclass(frozen=True, slots=True)
class LinkPauses:
    """Converts the link definitions of one cluster. Without a ``secret``, no link counts as paused."""

    secret: str = field(default="", repr=False)

    def as_paused(self, key: LinkKey, value: Row) -> Row:
        """Return the definition of a link that cannot reach its source. A paused definition stays as it is.

        Raises ``RequestRejected`` if the result could not be resumed.
        """
        if self.is_paused(key, value):
            return value
        paused = _add_marker(value, self._sign(key, value))
        if not self.is_paused(key, paused):
            raise RequestRejected(_("The console cannot pause the link %s. Delete it instead.") % key.name)
        return paused

    def as_resumed(self, key: LinkKey, value: Row) -> Row | None:
        """Return the definition that ``as_paused`` was given, or None if ``value`` is not its result."""
        original = next((_split_marker(uri) for uri in _source_uris(value)), None)
        if original is None or not self.secret:
            return None
        marker = original[1]
        resumed: dict[str, Any] = map_uris(value, _remove_marker)
        resumed.pop(_DELAY_KEY, None)
        resumed |= {_DELAY_KEY: load_json(marker["delay"])} if marker["delay"] else {}
        resumed |= {_PROTOCOL_KEY: "local"} if marker["local"] else {}
        signature = self._sign(key, resumed)
        # The second test rejects edits that leave the same original, but let the link run.
        is_valid = (
            hmac.compare_digest(signature, marker["signature"]) and _add_marker(resumed, signature) == value
        )
        return resumed if is_valid else None

    def is_paused(self, key: LinkKey, value: Row) -> bool:
        return self.as_resumed(key, value) is not None

    def describe_invalid(self, key: LinkKey, value: Row) -> str:
        """Return instructions if ``value`` looks paused but cannot be resumed, or ""."""
        hosts = (parts["address"] for uri in _source_uris(value) if (parts := _URI.fullmatch(uri)))
        if PAUSED_HOST not in hosts or self.is_paused(key, value):
            return ""
        return _(
            "The link %(name)s in virtual host %(vhost)s looks paused on RabbitMQ, but this console did not pause "
            "it, or it was edited afterward. It is neither resumed nor moved. Review its whole definition on "
            "RabbitMQ. Then delete it, or replace the host paused.invalid and the reconnect delay with the values "
            "in its URI option 'original'."
        ) % {"name": key.name, "vhost": key.vhost}

    def _sign(self, key: LinkKey, value: Row) -> str:
        # RabbitMQ reorders keys, and can return an empty object as an empty list.
        fields: dict[str, object] = {name: [] if item == {} else item for name, item in value.items()}
        text = json.dumps([key, fields], sort_keys=True)
        return hmac.digest(self.secret.encode(), text.encode(), "sha256").hex()


def _source_uris(value: Row) -> list[str]:
    return list_uris([value.get(name) for name in _SOURCE_KEYS]) if isinstance(value, dict) else []


def _add_marker(value: Row, signature: str) -> Row:
    # The local protocol ignores the host, so the shovel would still run.
    is_local = value.get(_PROTOCOL_KEY) == "local"
    changes = {_DELAY_KEY: PAUSED_RECONNECT_DELAY_S} | ({_PROTOCOL_KEY: "amqp091"} if is_local else {})
    marker = ",local" if is_local else ""
    settings = f"{value.get(_DELAY_KEY, '')}{marker},{signature}"

    def convert(name: str, uri: str) -> str:
        if name not in _SOURCE_KEYS or not (parts := _URI.fullmatch(uri)):
            return uri
        option = f"{_OPTION}{quote(parts['address'], safe='')},{settings}"
        return f"{parts['start']}{PAUSED_HOST}{parts['rest']}{'&' if '?' in uri else '?'}{option}"

    return {**map_uris(value, convert), **changes}


def _split_marker(uri: str) -> tuple[str, re.Match[str]] | None:
    """Return the original of a paused URI and the parts of its option, or None for any other URI."""
    head, _option, tail = uri.rpartition(_OPTION)
    parts = _URI.fullmatch(head[:-1])
    marker = _ORIGINAL.fullmatch(tail)
    if not (parts and marker and parts["address"] == PAUSED_HOST):
        return None
    return f"{parts['start']}{unquote(marker['address'])}{parts['rest']}", marker


def _remove_marker(name: str, uri: str) -> str:
    original = _split_marker(uri) if name in _SOURCE_KEYS else None
    return original[0] if original else uri
