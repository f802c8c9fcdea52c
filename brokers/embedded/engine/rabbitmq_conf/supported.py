"""The keys of ``rabbitmq.conf`` that the broker supports, and the ``MQ_`` variable that each one sets."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.core.amqp import constants as amqp
from brokers.embedded.engine.hosts import wildcard_addresses
from brokers.embedded.engine.plugins import EVENT_EXCHANGE_PLUGIN
from brokers.embedded.engine.rabbitmq_conf import syntax
from brokers.embedded.engine.rabbitmq_conf.auth_backends import AUTH_BACKEND_RULES, USES_HTTP, USES_OAUTH
from brokers.embedded.engine.rabbitmq_conf.formation import FORMATION_RULES, loopback_users
from brokers.embedded.engine.rabbitmq_conf.protocols import PROTOCOL_RULES, has_tls_listener
from brokers.embedded.engine.rabbitmq_conf.rules import (
    Condition,
    Context,
    Rule,
    all_values,
    convert,
    enabled_names,
    existing_path,
    find_listeners,
    first,
    join,
    limited,
    listener_addresses,
    listener_port,
    secret,
)
from brokers.embedded.engine.rabbitmq_conf.syntax import Entry, boolean, choice

_TCP = "listeners.tcp.*"
_SSL = "listeners.ssl.*"
_NODE_PORT = "RABBITMQ_NODE_PORT"
_NODE_ADDRESS = "RABBITMQ_NODE_IP_ADDRESS"
_HTTPS: Final = ("management.ssl.port", "management.ssl.certfile")
_DEFINITIONS: Final = ("definitions.local.path", "load_definitions", "management.load_definitions")
_LOG_LEVEL: Final = choice(
    "debug",
    "info",
    "warning",
    "error",
    "critical",
    notice="info",
    alert="critical",
    emergency="critical",
    none="critical",
)


# Listeners


def _amqp_port(entries: Sequence[Entry], context: Context) -> str | None:
    is_overridden = entries[0].key == _NODE_PORT
    return convert(entries[0], syntax.port) if is_overridden else listener_port(context, _TCP)


def _amqp_addresses(entries: Sequence[Entry], context: Context) -> str | None:
    is_overridden = entries[0].key == _NODE_ADDRESS
    plain = [convert(entries[0], syntax.address)] if is_overridden else listener_addresses(context, _TCP)
    return join([*plain, *(f"amqps://{host}" for host in listener_addresses(context, _SSL))]) or None


def _tls_addresses(entries: Sequence[Entry], context: Context) -> str | None:
    return None if context.env.MQ_AMQP_LISTEN else join(listener_addresses(context, _SSL)) or None


def _tls_port(entries: Sequence[Entry], context: Context) -> str | None:
    for option, variable in (("certfile", "MQ_TLS_CERT"), ("keyfile", "MQ_TLS_KEY")):
        is_set = context.value(f"ssl_options.{option}") or context.env.text(variable)
        if find_listeners(context, _SSL) and not is_set:
            raise ConfigError(f"{entries[0]} requires ssl_options.{option}; set it to a PEM file")
    return listener_port(context, _SSL)


def _tls_verify(entries: Sequence[Entry], context: Context) -> str:
    """Translate ``verify`` and ``fail_if_no_peer_cert`` to ``none``, ``optional`` or ``required``.

    Without ``verify_peer``, RabbitMQ asks for no certificate even if it has a CA.
    """
    options = {entry.key.rpartition(".")[2]: entry for entry in reversed(entries)}
    verify = options.get("verify")
    required = options.get("fail_if_no_peer_cert")
    is_verified = (
        verify is not None and convert(verify, choice("verify_none", "verify_peer")) == "verify_peer"
    )
    if (
        required is None
    ):  # Since Erlang 26, which RabbitMQ 4 requires, verify_peer alone demands a certificate.
        return "required" if is_verified else "none"
    if convert(required, boolean) == "no":
        return "optional" if is_verified else "none"
    if not is_verified:
        raise ConfigError(
            f"{required} requires verify = verify_peer next to it; set that, or remove this key"
        )
    return "required"


def _tls_versions(entries: Sequence[Entry], context: Context) -> str:
    obsolete = [entry for entry in entries if entry.value in ("sslv3", "tlsv1", "tlsv1.1")]
    current = [entry for entry in entries if entry not in obsolete] or entries
    for entry in obsolete:
        context.warn(entry, "is ignored: TLS 1.2 is the oldest supported version")
    return join(convert(entry, choice("tlsv1.2", "tlsv1.3")) for entry in current)


def _tls_ciphers(entries: Sequence[Entry], context: Context) -> str | None:
    tls_13_suites = [entry for entry in entries if entry.value.startswith("TLS_")]
    for entry in tls_13_suites:
        context.warn(entry, "is ignored: TLS 1.3 uses OpenSSL's default cipher suites")
    return all_values()([entry for entry in entries if entry not in tls_13_suites], context) or None


def _tls_rules(prefix: str, groups: Sequence[str], condition: Condition) -> Iterator[Rule]:
    """Yield the rules for the options that AMQP and HTTPS listeners have in common, in any of ``groups``."""
    for name, options, resolve in (
        ("CERT", ["certfile"], existing_path),
        ("KEY", ["keyfile"], existing_path),
        ("KEY_PASSWORD", ["password"], secret),
        ("CA", ["cacertfile"], existing_path),
        ("VERIFY", ["verify", "fail_if_no_peer_cert", "cacertfile"], _tls_verify),
        ("DEPTH", ["depth"], first(syntax.integer)),
        ("VERSIONS", ["versions.*"], _tls_versions),
        ("CIPHERS", ["ciphers.*"], _tls_ciphers),
    ):
        keys = tuple(f"{group}.{option}" for option in options for group in groups)
        if prefix == "MQ_" and name.startswith(
            ("CERT", "KEY")
        ):  # Secure WebSockets share AMQP's certificate.
            keys += (f"web_mqtt.ssl.{options[0]}", f"web_stomp.ssl.{options[0]}")
        yield Rule(f"{prefix}TLS_{name}", keys, resolve, condition)


# Users


def _default_user(entries: Sequence[Entry], context: Context) -> str:
    entry = entries[0]
    if context.find(*_DEFINITIONS) or context.env.MQ_DEFINITIONS:
        context.warn(entry, "is not created, because definitions are imported at startup (as in RabbitMQ)")
    elif entry.value != "guest" and not (
        context.value("default_pass") or context.env.text("MQ_DEFAULT_PASSWORD")
    ):
        context.warn(entry, "gets the password 'guest' (as in RabbitMQ); set default_pass")
    return convert(entry, syntax.text)


def _auth_mechanisms(entries: Sequence[Entry], context: Context) -> str | None:
    """List the SASL mechanisms. RabbitMQ offers EXTERNAL only on request, so ``verify_peer`` must not enable it."""
    requested = context.find("auth_mechanisms.*")
    if not requested:
        return "PLAIN,AMQPLAIN" if context.value("ssl_options.verify") == "verify_peer" else None
    supported = [entry for entry in requested if entry.value in amqp.ALL_MECHANISMS]
    if not supported:
        raise ConfigError(
            f"{requested[0]} is {requested[0].value!r}; add one of {', '.join(amqp.ALL_MECHANISMS)}"
        )
    for entry in requested:
        if entry not in supported:
            context.warn(entry, f"is ignored: the mechanism {entry.value} is not supported")
    return all_values()(supported, context)


# Limits and logs


def _consumer_timeout(value: str) -> str:
    return "0" if value in ("undefined", "false", "infinity") else syntax.integer(value)


def _connection_limit(entries: Sequence[Entry], context: Context) -> str | None:
    return None if entries[0].value == "infinity" else convert(entries[0], syntax.integer)


# The management API and Prometheus


def _management_port(entries: Sequence[Entry], context: Context) -> str | None:
    """Return the plain HTTP port, or 0 (disabled) if only a TLS listener is configured, as in RabbitMQ."""
    is_legacy_tls = _is_legacy_listener_tls(context)
    ports = context.find("management.tcp.port", *(() if is_legacy_tls else ("management.listener.port",)))
    if ports:
        return convert(ports[0], syntax.port)
    return "0" if _MANAGEMENT_TLS.is_met(context) and not context.find("management.tcp.*") else None


def _management_tls_port(entries: Sequence[Entry], context: Context) -> str | None:
    for entry in context.find("management.listener.ssl"):
        convert(entry, boolean)
    if not _MANAGEMENT_TLS.is_met(context):
        return None
    is_legacy_tls = _is_legacy_listener_tls(context)
    ports = context.find("management.ssl.port", *(("management.listener.port",) if is_legacy_tls else ()))
    return convert(ports[0], syntax.port) if ports else "15671"


def _prometheus_port(entries: Sequence[Entry], context: Context) -> str:
    return convert(entries[0], choice(none="0") if entries[0].key.endswith(".listener") else syntax.port)


def _http_addresses(entries: Sequence[Entry], context: Context) -> str:
    """Return the configured address. As for AMQP, a port without an address stands for all addresses."""
    return (
        convert(entries[0], syntax.address) if entries[0].key.endswith(".ip") else join(wildcard_addresses())
    )


def _https_addresses(entries: Sequence[Entry], context: Context) -> str | None:
    is_tls = entries[0].key == "management.ssl.ip" or _is_legacy_listener_tls(context)
    return convert(entries[0], syntax.address) if is_tls and not context.env.MQ_MANAGEMENT_LISTEN else None


def _is_legacy_listener_tls(context: Context) -> bool:
    return context.value("management.listener.ssl") in ("true", "on")


_TLS: Final = Condition(
    "listeners.ssl.default",
    lambda context: (
        bool(context.env.MQ_TLS_CERT)
        or (bool(context.find(_SSL)) and context.value("listeners.ssl") != "none")
        or has_tls_listener(context)
    ),
)
_MANAGEMENT_TLS: Final = Condition(
    "management.ssl.port",
    lambda context: bool(context.find(*_HTTPS)) or _is_legacy_listener_tls(context),
)

RULES: Final = (
    Rule("MQ_AMQP_PORT", (_NODE_PORT, _TCP), _amqp_port),
    Rule("MQ_AMQP_LISTEN", (_NODE_ADDRESS, _TCP, _SSL), _amqp_addresses),
    Rule("MQ_AMQP_PLAIN", ("listeners.tcp",), first(choice(none="no"))),
    Rule("MQ_PROXY_PROTOCOL", ("proxy_protocol",), first(boolean)),
    Rule("MQ_AMQPS_LISTEN", (_SSL,), _tls_addresses),
    Rule("MQ_AMQPS_PORT", (_SSL,), _tls_port),
    *_tls_rules("MQ_", ("ssl_options",), _TLS),
    Rule(
        "MQ_TLS_LOGIN_FROM",
        ("ssl_cert_login_from",),
        first(choice("distinguished_name", "common_name")),
        _TLS,
    ),
    Rule("MQ_DEFAULT_USER", ("default_user",), _default_user),
    Rule("MQ_DEFAULT_PASSWORD", ("default_pass",), secret),
    Rule("MQ_DEFAULT_VHOST", ("default_vhost",), first()),
    Rule("MQ_DEFAULT_USER_TAGS", ("default_user_tags", "default_user_tags.*"), enabled_names),
    Rule("MQ_DEFAULT_PERMISSIONS_CONFIGURE", ("default_permissions.configure",), first(syntax.pattern)),
    Rule("MQ_DEFAULT_PERMISSIONS_WRITE", ("default_permissions.write",), first(syntax.pattern)),
    Rule("MQ_DEFAULT_PERMISSIONS_READ", ("default_permissions.read",), first(syntax.pattern)),
    Rule("MQ_EVENT_EXCHANGE", (EVENT_EXCHANGE_PLUGIN,), first(syntax.boolean)),
    Rule("MQ_LOOPBACK_USERS", ("loopback_users", "loopback_users.*"), loopback_users),
    Rule("MQ_AUTH_MECHANISMS", ("auth_mechanisms.*", "ssl_options.verify"), _auth_mechanisms),
    *PROTOCOL_RULES,
    *AUTH_BACKEND_RULES,
    Rule("MQ_AUTH_HTTP_TLS_VERSIONS", ("auth_http.ssl_options.versions.*",), _tls_versions, USES_HTTP),
    Rule("MQ_OAUTH_ISSUER", ("auth_oauth2.issuer",), first(), USES_OAUTH),
    Rule("MQ_OAUTH_RESOURCE_SERVER_ID", ("auth_oauth2.resource_server_id",), first(), USES_OAUTH),
    Rule("MQ_OAUTH_SCOPE_PREFIX", ("auth_oauth2.scope_prefix",), first(), USES_OAUTH),
    Rule("MQ_OAUTH_ADDITIONAL_SCOPES_KEY", ("auth_oauth2.additional_scopes_key",), first(), USES_OAUTH),
    Rule(
        "MQ_OAUTH_PREFERRED_USERNAME_CLAIMS",
        ("auth_oauth2.preferred_username_claims.*",),
        all_values(),
        USES_OAUTH,
    ),
    Rule("MQ_OAUTH_ALGORITHMS", ("auth_oauth2.algorithms.*",), all_values(), USES_OAUTH),
    Rule("MQ_OAUTH_JWKS_URL", ("auth_oauth2.jwks_uri", "auth_oauth2.jwks_url"), first(), USES_OAUTH),
    Rule("MQ_OAUTH_CA", ("auth_oauth2.https.cacertfile",), existing_path, USES_OAUTH),
    Rule("MQ_DEFINITIONS", _DEFINITIONS, existing_path),
    Rule("MQ_DEFINITIONS_SKIP_IF_UNCHANGED", ("definitions.skip_if_unchanged",), first(boolean)),
    Rule("MQ_CLUSTER_NAME", ("cluster_name",), first()),
    Rule("MQ_DEFAULT_QUEUE_TYPE", ("default_queue_type",), first(choice("classic", "quorum", "stream"))),
    Rule("MQ_HEARTBEAT", ("heartbeat",), limited(0, amqp.MAX_SHORT, "seconds")),
    Rule(
        "MQ_FRAME_MAX",
        ("frame_max",),
        limited(amqp.FRAME_MIN_SIZE, amqp.MAX_FRAME_BYTES, "bytes", is_zero_unlimited=True),
    ),
    Rule("MQ_CHANNEL_MAX", ("channel_max",), limited(0, amqp.MAX_SHORT, "channels")),
    Rule("MQ_MAX_MESSAGE_SIZE", ("max_message_size",), limited(1, amqp.MAX_MESSAGE_BYTES, "bytes")),
    Rule("MQ_MAX_CONNECTIONS", ("connection_max",), _connection_limit),
    Rule("MQ_CONSUMER_TIMEOUT", ("consumer_timeout",), first(_consumer_timeout)),
    Rule("MQ_CONSUMER_TIMEOUT_GRACE", ("channel_tick_interval",), first(syntax.integer)),
    Rule("MQ_MACHINE_MEMORY_LIMIT", ("vm_memory_high_watermark.absolute",), first(syntax.size)),
    Rule("MQ_MEMORY_HIGH_WATERMARK", ("vm_memory_high_watermark.relative",), first(syntax.ratio)),
    Rule("MQ_TOTAL_MEMORY", ("total_memory_available_override_value",), first(syntax.size)),
    Rule("MQ_DISK_FREE_LIMIT", ("disk_free_limit.absolute",), first(syntax.size)),
    Rule("MQ_DISK_FREE_RATIO", ("disk_free_limit.relative",), first(syntax.ratio)),
    Rule("MQ_LOG_CONSOLE", ("log.console",), first(boolean)),
    Rule(
        "MQ_NODE_LOG_LEVEL", ("log.console.level", "log.file.level", "log.default.level"), first(_LOG_LEVEL)
    ),
    Rule(
        "MQ_LOG_FORMAT",
        ("log.console.formatter", "log.file.formatter"),
        first(choice("json", plaintext="line")),
    ),
    Rule(
        "MQ_MANAGEMENT_PORT",
        ("management.tcp.port", "management.listener.port", "management.listener.ssl", *_HTTPS),
        _management_port,
    ),
    Rule(
        "MQ_MANAGEMENT_LISTEN",
        (
            "management.tcp.ip",
            "management.listener.ip",
            "management.ssl.ip",
            "management.tcp.port",
            "management.ssl.port",
            "management.listener.port",
        ),
        _http_addresses,
    ),
    Rule(
        "MQ_MANAGEMENT_TLS_PORT",
        (
            "management.ssl.port",
            "management.listener.port",
            "management.listener.ssl",
            "management.ssl.certfile",
        ),
        _management_tls_port,
    ),
    Rule("MQ_MANAGEMENT_TLS_LISTEN", ("management.ssl.ip", "management.listener.ip"), _https_addresses),
    *_tls_rules("MQ_MANAGEMENT_", ("management.ssl", "management.listener.ssl_opts"), _MANAGEMENT_TLS),
    *FORMATION_RULES,
    Rule("MQ_MANAGEMENT_PATH_PREFIX", ("management.path_prefix",), first()),
    Rule("MQ_MANAGEMENT_MAX_BODY_BYTES", ("management.http.max_body_size",), first(syntax.size)),
    Rule("MQ_PROMETHEUS_PORT", ("prometheus.tcp.listener", "prometheus.tcp.port"), _prometheus_port),
    Rule("MQ_PROMETHEUS_LISTEN", ("prometheus.tcp.ip", "prometheus.tcp.port"), _http_addresses),
    Rule("MQ_PROMETHEUS_PER_OBJECT", ("prometheus.return_per_object_metrics",), first(boolean)),
)
