"""The values of shovel and federation parameters, with RabbitMQ's keys and defaults.

See https://www.rabbitmq.com/docs/shovel-dynamic and https://www.rabbitmq.com/docs/federation-reference.
The parsers raise ``ValueError`` with a text that contains no secret.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Annotated, Any, Final, Literal, TypedDict

import msgspec
from msgspec import Meta, Struct

from brokers.embedded.engine.core.links.uri import TLS_FILE_OPTIONS, AmqpUri, describe_ambiguity
from brokers.embedded.engine.core.metadata.parameters import SHOVEL, UPSTREAM_SET, Parameter, default_vhost

MAX_URIS: Final = 16
ALL_UPSTREAMS: Final = "all"
"""The implicit upstream set."""
KEEP_ROUTE: Final = "dest-keep-route"
KEEP_ROUTE_FORMAT: Final = 17
"""The cluster format that added ``KEEP_ROUTE``. An older node cannot parse a definition that has the key."""

AckMode = Literal["on-confirm", "on-publish", "no-ack"]
_Protocol = Literal["amqp091", "local"]
_Uris = str | Annotated[list[str], Meta(min_length=1, max_length=MAX_URIS)]
_Count = Annotated[int, Meta(ge=0, lt=2**53)]
_Prefetch = Annotated[int, Meta(ge=0, lt=2**16)]
_Seconds = Annotated[float, Meta(ge=0, lt=2**31)]
_Octet = Annotated[int, Meta(ge=0, le=255)]

_LEGACY_KEYS: Final = {
    "prefetch-count": "src-prefetch-count",
    "delete-after": "src-delete-after",
    "add-forward-headers": "dest-add-forward-headers",
    "add-timestamp-header": "dest-add-timestamp-header",
    "publish-properties": "dest-publish-properties",
}
_TABLE_KEYS: Final = ("src-queue-args", "src-consumer-args", "dest-queue-args", "dest-publish-properties")


class _PublishProperties(TypedDict, total=False):
    content_type: str
    content_encoding: str
    delivery_mode: _Octet
    priority: _Octet
    correlation_id: str
    reply_to: str
    expiration: Annotated[str, Meta(pattern="^[0-9]+$")]
    message_id: str
    timestamp: _Count
    type: str
    user_id: str
    app_id: str
    cluster_id: str


class _Definition(Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    ack_mode: AckMode = "on-confirm"
    reconnect_delay: _Seconds = 5
    """For a shovel, 0 means that it does not reconnect."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}(...)"  # The URIs contain passwords.


class ShovelDefinition(_Definition, frozen=True, kw_only=True):
    """A dynamic shovel. The tables are JSON: convert them with ``arguments_from_json``."""

    src_uri: _Uris
    src_protocol: _Protocol = "amqp091"
    src_queue: str | None = None
    src_queue_args: dict[str, Any] = {}
    src_exchange: str | None = None
    src_exchange_key: str = ""
    src_consumer_args: dict[str, Any] = {}
    src_consumer_name: str = ""
    src_prefetch_count: _Prefetch = 1000
    src_delete_after: Literal["never", "queue-length"] | _Count = "never"
    src_predeclared: bool = False
    dest_uri: _Uris
    dest_protocol: _Protocol = "amqp091"
    dest_queue: str | None = None
    dest_queue_args: dict[str, Any] = {}
    dest_exchange: str | None = None
    dest_exchange_key: str | None = None
    dest_publish_properties: dict[str, Any] = {}
    dest_add_forward_headers: bool = False
    dest_add_timestamp_header: bool = False
    dest_predeclared: bool = False
    dest_drop_unroutable: bool = False
    """RabbitMQ has no such key, and always drops them."""
    dest_keep_route: bool = False
    """Put each message into ``dest_queue`` only, with its exchange and routing key. RabbitMQ has no such key.

    Another broker cannot do that, and needs a ``dest_exchange`` that is bound only to the queue.
    """

    @property
    def direct_queue(self) -> str | None:
        """The queue of this cluster that receives every message without routing, if there is one."""
        return self.dest_queue if self.dest_keep_route and self.dest_exchange is None else None

    @property
    def reads_whole_stream(self) -> bool:
        is_from_first = self.src_consumer_args == {"x-stream-offset": "first"}
        return is_from_first and self.src_queue is not None and self.src_delete_after == "never"

    @property
    def src_uris(self) -> list[AmqpUri]:
        return parse_uris(self.src_uri, self.src_protocol)

    @property
    def dest_uris(self) -> list[AmqpUri]:
        return parse_uris(self.dest_uri, self.dest_protocol)

    @property
    def uris(self) -> list[AmqpUri]:
        return self.src_uris + self.dest_uris


class UpstreamDefinition(_Definition, frozen=True, kw_only=True):
    """A federation upstream. ``exchange`` and ``queue`` default to the downstream's name."""

    uri: _Uris
    exchange: str | None = None
    queue: str | None = None
    consumer_tag: str | None = None
    prefetch_count: _Prefetch = 1000
    max_hops: _Octet = 1
    expires: _Count | None = None
    """In milliseconds, like ``message_ttl``."""
    message_ttl: _Count | None = None
    trust_user_id: bool = False
    queue_type: Literal["classic", "quorum"] = "classic"
    resource_cleanup_mode: Literal["default", "never"] = "default"
    # The remaining keys have no effect. They are accepted so that RabbitMQ's definitions can be imported.
    bind_nowait: bool = False
    channel_use_mode: Literal["multiple", "single"] = "multiple"
    ha_policy: str | None = None

    @property
    def uris(self) -> list[AmqpUri]:
        return parse_uris(self.uri)


def parse_uris(uris: str | list[str], protocol: _Protocol = "amqp091") -> list[AmqpUri]:
    """Parse one URI or a list. The protocol ``local`` uses only their virtual hosts, as in RabbitMQ."""
    parsed = [AmqpUri.parse(uri) for uri in ([uris] if isinstance(uris, str) else uris)]
    return [uri.to_local() for uri in parsed] if protocol == "local" else parsed


def parse_link(component: str, value: object) -> ShovelDefinition | UpstreamDefinition:
    return parse_shovel(value) if component == SHOVEL else parse_upstream(value)


def find_local_vhosts(parameter: Parameter) -> set[str]:
    """Return the virtual hosts of this cluster in which the links of ``parameter`` act for its owner."""
    component = parameter.component
    vhost = parameter.vhost
    uris = [] if component == UPSTREAM_SET else parse_link(component, parameter.value).uris
    vhosts = {uri.vhost or default_vhost(component, vhost) for uri in uris if uri.is_local}
    return vhosts if component == SHOVEL else vhosts | {vhost}


def find_implicit_access(parameter: Parameter, loopback_users: Collection[str]) -> Iterator[str]:
    """Yield each access beyond its virtual host that a link without an owner has, and that no secret in it proves.

    Any host name can resolve to this cluster, so the host of a remote URI is irrelevant.
    """
    for uri in parse_link(parameter.component, parameter.value).uris:
        vhost = uri.vhost or default_vhost(parameter.component, parameter.vhost)
        yield from (f"{name}={uri.options[name]!r}" for name in sorted(TLS_FILE_OPTIONS & uri.options.keys()))
        if vhost == parameter.vhost:
            continue
        if uri.is_local:
            yield f"vhost {vhost!r}"
        elif uri.user in loopback_users or "guest" in (uri.user, uri.reveal_password()):
            yield f"vhost {vhost!r} ({uri.user!r}@{uri.host}:{uri.port})"
    if ambiguity := describe_ambiguity(parameter.value):
        yield ambiguity


def parse_shovel(value: object) -> ShovelDefinition:
    given = _convert(value, dict[str, Any])
    if "amqp10" in (given.get("src-protocol"), given.get("dest-protocol")):
        raise ValueError("AMQP 1.0 endpoints are not supported; use the protocol 'amqp091' or 'local'")
    fields = {_LEGACY_KEYS[key]: item for key, item in given.items() if key in _LEGACY_KEYS}
    fields |= {key: item for key, item in given.items() if key not in _LEGACY_KEYS}
    # RabbitMQ exports an empty table as a list.
    fields |= {key: {} for key in _TABLE_KEYS if fields.get(key) == []}
    shovel = _convert(fields, ShovelDefinition)
    if (shovel.src_queue is None) == (shovel.src_exchange is None):
        raise ValueError("specify exactly one of 'src-queue' and 'src-exchange'")
    if shovel.dest_keep_route:
        if not shovel.dest_queue or shovel.dest_exchange_key is not None:
            raise ValueError(f"'{KEEP_ROUTE}' needs a 'dest-queue', and no 'dest-exchange-key'")
        if shovel.direct_queue and not all(uri.is_local for uri in shovel.dest_uris):
            raise ValueError(f"'{KEEP_ROUTE}' on another broker needs a 'dest-exchange' for the queue")
    elif shovel.dest_queue is not None and shovel.dest_exchange is not None:
        raise ValueError("specify at most one of 'dest-queue' and 'dest-exchange'")
    if shovel.ack_mode == "no-ack" and isinstance(shovel.src_delete_after, int):
        raise ValueError("a numerical 'src-delete-after' needs an 'ack-mode' other than 'no-ack'")
    properties = shovel.dest_publish_properties
    if unknown := properties.keys() - _convert(properties, _PublishProperties).keys():
        raise ValueError(f"'dest-publish-properties' cannot set {', '.join(sorted(unknown))}")
    _check_strings(fields | properties)
    return shovel


def parse_upstream(value: object) -> UpstreamDefinition:
    upstream = _convert(value, UpstreamDefinition)
    _check_strings(_convert(value, dict[str, Any]))
    return upstream


def parse_upstream_set(value: object) -> list[tuple[str, dict[str, Any]]]:
    """Return the name of each upstream in a set, and the keys that the set overrides."""
    members = []
    for member in _convert(value, list[dict[str, Any]]):
        overrides = dict(member)
        if not isinstance(name := overrides.pop("upstream", None), str) or "uri" in overrides:
            raise ValueError("each member of an upstream set must have an 'upstream' name, and no 'uri'")
        parse_upstream({**overrides, "uri": "amqp://"})
        members.append((name, overrides))
    return members


def _convert[Parsed](value: object, type_: type[Parsed]) -> Parsed:
    try:
        return msgspec.convert(value, type_)
    except msgspec.ValidationError as error:
        raise ValueError(str(error).replace("$.", "").replace("`", "'")) from None


def _check_strings(fields: Mapping[str, Any]) -> None:
    """Check the URIs, and that every other string fits into an AMQP short string."""
    for key, value in fields.items():
        try:
            if key.endswith("uri"):
                parse_uris(value)
            elif isinstance(value, str) and len(value.encode()) > 255:
                raise ValueError("use at most 255 bytes")
        except ValueError as error:
            raise ValueError(f"'{key}': {error}") from None
