"""Manages shovels and federation upstreams on RabbitMQ clusters, through the management API."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final
from urllib.parse import unquote

from brokers.adapters.compat.releases import LOCAL_SHOVELS_SINCE, parse_release
from brokers.adapters.interfaces.shovels import MOVE_PREFIX, Endpoint, LinkKey, Shovels
from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.link_pauses import LinkPauses
from brokers.adapters.rabbitmq.management import Management
from brokers.adapters.rabbitmq.redaction import redact_error
from brokers.adapters.rabbitmq.unsupported import SHOVEL_DISABLED
from brokers.domain.definition_items import Row
from brokers.domain.errors import NotFound, RequestRejected
from brokers.embedded.engine.core.links.uri import list_uris
from brokers.text.translatable import gettext as _

_URI_VHOST: Final = re.compile(r"//[^/?]*/([^?]+)")
_LINK_TARGET: Final = re.compile(r"/(queue|exchange)s/([^/]+)")
"""An AMQP 1.0 address (rabbitmq.com/docs/amqp#address-v2)."""
MQTT_EXCHANGE: Final = "amq.topic"
"""The default of ``mqtt.exchange``. The management API does not report the configured value."""
MAX_SESSION_LOOKUPS: Final = 50
"""AMQP 1.0 connections whose links are read. Each takes a request; the others may publish to any queue."""


class RabbitMQShovels(Shovels):
    def __init__(self, management: Management, pauses: LinkPauses) -> None:
        self._api = management
        self._pauses = pauses

    def check(self) -> None:
        try:
            self._api.get(object, "shovels")
        except NotFound as error:
            raise RequestRejected(_(SHOVEL_DISABLED)) from error

    def put(self, key: LinkKey, value: Row) -> None:
        try:
            self._api.put("parameters", *key, body={"value": value})
        except RequestRejected as error:
            # RabbitMQ quotes a rejected URI, including its password.
            raise RequestRejected(redact_error(error)) from None

    def started(self, vhost: str) -> frozenset[str]:
        return frozenset(
            row.name for row in self._api.get(list[responses.Named], "parameters", "shovel", vhost)
        )

    def connected(self, vhost: str) -> frozenset[str]:
        return frozenset(
            row.name
            for row in self._api.get(list[responses.Shovel], "shovels", vhost)
            if row.state in ("running", "flow")
        )

    def find(self, key: LinkKey) -> Row | None:
        parameter = self._api.get_optional(responses.Parameter, "parameters", *key)
        return None if parameter is None else parameter.value

    def set_paused(self, key: LinkKey, is_paused: bool) -> None:
        """Pause or resume a link by editing it. RabbitMQ then deletes the link's own queue, with its messages."""
        if (value := self.find(key)) is None:
            raise NotFound(_("The link %s does not exist.") % key.name)
        if reason := self._pauses.describe_invalid(key, value):
            raise RequestRejected(reason)
        convert = self._pauses.as_paused if is_paused else self._pauses.as_resumed
        if (changed := convert(key, value)) and changed != value:
            self.put(key, changed)

    def is_paused(self, key: LinkKey) -> bool:
        return self._pauses.is_paused(key, self.find(key) or {})

    def describe_invalid_pause(self, key: LinkKey) -> str:
        return self._pauses.describe_invalid(key, self.find(key) or {})

    def delete(self, key: LinkKey) -> None:
        self._api.delete("parameters", *key)

    def restart(self, key: LinkKey) -> None:
        if key.component == "shovel":
            self._api.delete("shovels", "vhost", key.vhost, key.name, "restart")
            return
        for row in self._api.get(list[responses.FederationLink], "federation-links", key.vhost):
            if row.upstream == key.name:
                self._api.delete("federation-links", "vhost", key.vhost, row.id, row.node, "restart")

    def supports_local(self) -> bool:
        release = parse_release(self._api.version())
        return release >= LOCAL_SHOVELS_SINCE and self._api.get_optional(list[object], "shovels") is not None

    def local_endpoints(self, vhost: str) -> Sequence[Endpoint]:
        # The status of a local shovel omits its URIs, so dynamic shovels are read from their definitions.
        endpoints = []
        for parameter in self._api.get_optional(list[responses.Parameter], "parameters", "shovel") or ():
            if parameter.name.startswith(MOVE_PREFIX):
                continue
            shovel = responses.ShovelEnds.from_definition(parameter.value)
            # A shovel with a source exchange consumes from a queue of its own.
            ends = [shovel.destination] if shovel.src_queue is None else [shovel.source, shovel.destination]
            endpoints += [
                Endpoint(f"{parameter.name} ({parameter.vhost})", end.queue, end.exchange)
                for end in ends
                if end.protocol == "local" and vhost in _vhosts_of(end.uri)
            ]
        return endpoints + [
            Endpoint(status.name, end.queue, end.exchange)
            for status in self._api.get_optional(list[responses.Shovel], "shovels") or ()
            for end in (status.source, status.destination)
            if status.type == "static" and end.protocol == "local"
        ]

    def lossy_publishers(self, vhost: str) -> Sequence[Endpoint]:
        rows = self._api.get(list[responses.ConnectionProtocol], "vhosts", vhost, "connections")
        # MQTT 3 messages have no properties, and STOMP messages are stored as AMQP 0-9-1 messages.
        publishers = [
            Endpoint(_label(row), exchange=MQTT_EXCHANGE) for row in rows if "MQTT 5" in (row.protocol or "")
        ]
        amqp10 = [row for row in rows if "AMQP 1" in (row.protocol or "")]
        for row in amqp10[:MAX_SESSION_LOOKUPS]:
            publishers += self._link_targets(row)
        return publishers + [Endpoint(_label(row)) for row in amqp10[MAX_SESSION_LOOKUPS:]]

    def _link_targets(self, connection: responses.ConnectionProtocol) -> Iterator[Endpoint]:
        sessions = self._api.get_optional(list[responses.Session], "connections", connection.name, "sessions")
        if sessions is None:  # RabbitMQ lists sessions since 4.1.
            yield Endpoint(_label(connection))
            return
        for link in (link for session in sessions for link in session.incoming_links):
            match = _LINK_TARGET.match(link.target_address or "")
            yield Endpoint(_label(connection), **({match[1]: unquote(match[2])} if match else {}))


def _label(connection: responses.ConnectionProtocol) -> str:
    return f"{connection.name.partition(' -> ')[0]} ({connection.protocol})"


def _vhosts_of(uris: object) -> set[str]:
    matches = map(_URI_VHOST.search, list_uris(uris))
    return {unquote(match[1]) if match else "/" for match in matches}
