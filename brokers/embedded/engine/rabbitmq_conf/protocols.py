"""The keys of ``rabbitmq.conf`` for MQTT and STOMP. As in RabbitMQ, a listener needs its plugin."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from brokers.embedded.engine.core.amqp.constants import MAX_MESSAGE_BYTES
from brokers.embedded.engine.hosts import host_and_port, wildcard_addresses
from brokers.embedded.engine.node.listeners.protocol_ports import LISTENER_TYPES, ListenerType
from brokers.embedded.engine.plugins import PROTOCOL_PLUGINS, protocols_of
from brokers.embedded.engine.rabbitmq_conf import syntax
from brokers.embedded.engine.rabbitmq_conf.rules import (
    Condition,
    Context,
    Rule,
    all_values,
    convert,
    first,
    join,
    limited,
    listener_addresses,
    listener_port,
    secret,
)
from brokers.embedded.engine.rabbitmq_conf.syntax import Entry, boolean, choice

_FOREVER_S: Final = 2**32 - 1


def _enabled_protocols(context: Context) -> Sequence[str]:
    return context.env.MQ_PROTOCOLS or protocols_of(context.entries)


def _listener_keys(kind: ListenerType) -> tuple[str, ...]:
    """Return the keys of a list of listeners, followed by the separate port and address of a WebSocket."""
    transport = "ssl" if kind.is_tls else "tcp"
    if not kind.is_websocket:
        return f"{kind.protocol}.listeners.{transport}", f"{kind.protocol}.listeners.{transport}.*"
    legacy_keys = ("web_stomp.port",) if kind.name == "http/web-stomp" else ()
    group = f"{kind.protocol}.{transport}"
    return f"{group}.listener", f"{group}.port", *legacy_keys, f"{group}.ip"


def _listener(kind: ListenerType, entries: Sequence[Entry], context: Context) -> str | None:
    """Return the addresses with their port. As for AMQP, a port without an address stands for all addresses."""
    keys = _listener_keys(kind)
    if entries[0].key == keys[0]:
        return convert(entries[0], choice(none="0"))
    if kind.is_websocket:
        ports = [convert(entry, syntax.port) for entry in context.find(*keys[1:-1])]
        port = ports[0] if ports else kind.default_port
        hosts = [convert(entry, syntax.address) for entry in context.find(keys[-1])] or [
            *wildcard_addresses()
        ]
        for entry in context.find(f"{kind.protocol}.ssl.certfile") if kind.is_tls else ():
            shared = context.find("ssl_options.certfile", "web_mqtt.ssl.certfile", entry.key)[0]
            if shared.value != entry.value:
                context.warn(entry, f"is ignored: all ports use the certificate in {shared.key}")
    else:
        port = listener_port(context, keys[1]) or 0
        hosts = listener_addresses(context, keys[1])
    return join(host_and_port(host, int(port)) for host in hosts)


def has_tls_listener(context: Context) -> bool:
    """Return whether the files configure a TLS port for an enabled plugin."""
    return any(
        entry.value != "none"
        for kind in LISTENER_TYPES
        if kind.is_tls and kind.protocol in _enabled_protocols(context)
        for entry in context.find(*_listener_keys(kind))
    )


def _listener_rules() -> Iterator[Rule]:
    def is_enabled(protocol: str, context: Context) -> bool:
        return protocol in _enabled_protocols(context)

    for kind in LISTENER_TYPES:
        plugin = Condition(f"the plugin rabbitmq_{kind.protocol}", partial(is_enabled, kind.protocol))
        yield Rule(kind.variable, _listener_keys(kind), partial(_listener, kind), plugin)


def _proxied_protocols(entries: Sequence[Entry], context: Context) -> str | None:
    """List the protocols behind a proxy. In RabbitMQ, the key ``proxy_protocol`` applies only to AMQP."""
    names = [e.key.partition(".")[0] for e in entries if "." in e.key and convert(e, boolean) == "yes"]
    return (join(names) or "none") if _enabled_protocols(context) else None


def _origins(entries: Sequence[Entry], context: Context) -> str | None:
    return all_values()([entry for entry in entries if entry.value != "none"], context) or None


def _session_expiry(value: str) -> str:
    return str(_FOREVER_S if value == "infinity" else min(int(syntax.integer(value)), _FOREVER_S))


def _allows_anonymous(entries: Sequence[Entry], context: Context) -> str | None:
    if context.value("anonymous_login_user") == "none":
        return "no"
    return convert(entries[0], boolean) if entries[0].key == "mqtt.allow_anonymous" else None


PROTOCOL_RULES: Final = (
    Rule("MQ_PROTOCOLS", PROTOCOL_PLUGINS, lambda entries, context: join(protocols_of(context.entries))),
    *_listener_rules(),
    Rule(
        "MQ_PROXIED_PROTOCOLS",
        (*(f"{name}.proxy_protocol" for name in protocols_of(PROTOCOL_PLUGINS)), "proxy_protocol"),
        _proxied_protocols,
    ),
    Rule("MQ_WEB_MQTT_PATH", ("web_mqtt.ws_path",), first()),
    Rule("MQ_WEB_STOMP_PATH", ("web_stomp.ws_path",), first()),
    Rule("MQ_WEB_MQTT_ORIGINS", ("web_mqtt.allow_origins*",), _origins),
    Rule("MQ_WEB_STOMP_ORIGINS", ("web_stomp.allow_origins*",), _origins),
    Rule("MQ_ANONYMOUS_USER", ("anonymous_login_user", "mqtt.default_user"), first()),
    Rule("MQ_ANONYMOUS_PASSWORD", ("anonymous_login_pass", "mqtt.default_pass"), secret),
    Rule("MQ_MQTT_ALLOW_ANONYMOUS", ("mqtt.allow_anonymous", "anonymous_login_user"), _allows_anonymous),
    Rule("MQ_MQTT_EXCHANGE", ("mqtt.exchange",), first()),
    Rule("MQ_MQTT_VHOST", ("mqtt.vhost",), first()),
    Rule("MQ_MQTT_IGNORE_COLON_IN_USERNAME", ("mqtt.ignore_colons_in_username",), first(boolean)),
    Rule("MQ_MQTT_CERT_LOGIN", ("mqtt.ssl_cert_login",), first(boolean)),
    Rule("MQ_MQTT_PREFETCH", ("mqtt.prefetch",), limited(1, 16_384, "messages", is_zero_unlimited=True)),
    Rule("MQ_MQTT_MAX_SESSION_EXPIRY", ("mqtt.max_session_expiry_interval_seconds",), first(_session_expiry)),
    Rule("MQ_MQTT_TOPIC_ALIAS_MAXIMUM", ("mqtt.topic_alias_maximum",), limited(0, 65_535, "aliases")),
    Rule("MQ_STOMP_EXCHANGE", ("stomp.default_topic_exchange",), first()),
    Rule("MQ_STOMP_VHOST", ("stomp.default_vhost",), first()),
    Rule("MQ_STOMP_DEFAULT_USER", ("stomp.default_user", "stomp.default_user.login"), first()),
    Rule("MQ_STOMP_DEFAULT_PASSWORD", ("stomp.default_pass", "stomp.default_user.passcode"), secret),
    Rule("MQ_STOMP_CERT_LOGIN", ("stomp.ssl_cert_login",), first(boolean)),
    Rule("MQ_STOMP_IMPLICIT_CONNECT", ("stomp.implicit_connect",), first(boolean)),
    Rule("MQ_STOMP_HIDE_SERVER_INFO", ("stomp.hide_server_info",), first(boolean)),
    Rule("MQ_STOMP_NACK_REQUEUE", ("stomp.default_nack_requeue",), first(boolean)),
    Rule("MQ_STOMP_MAX_FRAME_SIZE", ("stomp.max_frame_size",), limited(1, MAX_MESSAGE_BYTES, "bytes")),
)
