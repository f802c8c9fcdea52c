"""Rules for the keys and plugins that the broker does not support. The first matching row applies."""

from __future__ import annotations

from typing import Final

from brokers.embedded.engine.rabbitmq_conf.rules import Unsupported

_FALSE: Final = ("false", "off")
_TRUE: Final = ("true", "on")


def _tls_keys(*options: str) -> tuple[str, ...]:
    groups = ("ssl_options", "management.ssl", "management.listener.ssl_opts", "auth_http.ssl_options")
    return tuple(f"{group}.{option}" for group in (*groups, "web_*.ssl") for option in options)


UNKNOWN_ACCESS_KEYS: Final = Unsupported(
    (
        "*auth*",
        "*login*",
        "*user*",
        "*passw*",
        "*permission*",
        "*access*",
        "*allow*",
        "*deny*",
        "*restrict*",
        "*secur*",
        "*ssl*",
        "*tls*",
        "*cert*",
        "*listen*",
        "*.ip",
        "*.ifaddr",
        "*.tcp",
    ),
    "it may restrict who can connect",
    is_fatal=True,
)
UNSUPPORTED: Final = (
    # TLS. An option that is not listed here is an error.
    Unsupported(
        ("listeners.ssl", "ssl_options"), "use listeners.ssl.default", is_fatal=True, accepted=("none",)
    ),
    Unsupported(_tls_keys("crl_check"), "revocation lists are not checked", is_fatal=True, accepted=_FALSE),
    Unsupported(
        ("auth_http.ssl_options.depth",), "any certificate chain that ends at the configured CA is accepted"
    ),
    Unsupported(("web_*.ssl.depth",), "ssl_options.depth applies to secure WebSockets"),
    Unsupported(
        _tls_keys("honor_cipher_order", "honor_ecc_order", "secure_renegotiate", "reuse_sessions"),
        "OpenSSL's default applies",
        accepted=_TRUE,
    ),
    Unsupported(_tls_keys("client_renegotiation"), "renegotiation is disabled", accepted=_FALSE),
    Unsupported(
        (
            *_tls_keys("dh", "dhfile", "log_*", "bypass_pem_cache"),
            "management.ssl.*_timeout",
            "management.ssl.backlog",
            "management.ssl.compress",
            "management.ssl.max_keepalive",
        ),
        "OpenSSL's defaults for TLS 1.2 and later apply",
    ),
    Unsupported(
        (
            "auth_http.*hostname_verification",
            "auth_http.*.customize_hostname_check*",
            "auth_http.*_no_peer_cert",
        ),
        "verify_peer requires a certificate for the backend's host, which may have a wildcard",
        accepted=("wildcard", *_TRUE),
    ),
    Unsupported(("web_*.ssl.cacertfile", "web_*.ssl.backlog"), "secure WebSockets use ssl_options"),
    Unsupported(_tls_keys("*"), "this TLS option cannot be applied", is_fatal=True),
    Unsupported(
        ("RABBITMQ_SSL_*", "RABBITMQ_MANAGEMENT_SSL_*"),
        "configure TLS with ssl_options and management.ssl in rabbitmq.conf",
        is_fatal=True,
    ),
    Unsupported(
        ("auth_oauth2.https.crl_check",), "revocation lists are not checked", is_fatal=True, accepted=_FALSE
    ),
    Unsupported(("prometheus.ssl.port",), "metrics are served without TLS", is_fatal=True),
    # Authentication and authorization
    Unsupported(
        ("RABBITMQ_DEFAULT_USER_FILE", "RABBITMQ_DEFAULT_PASS_FILE"),
        "set default_user and default_pass in a file in conf.d",
        is_fatal=True,
    ),
    Unsupported(("credential_validator.*",), "passwords are not validated", is_fatal=True),
    Unsupported(
        ("prometheus.authentication.enabled",),
        "metrics are served without authentication",
        is_fatal=True,
        accepted=_FALSE,
    ),
    Unsupported(
        ("management.disable_basic_auth", "management.restrictions.*"),
        "the management API does not enforce this restriction",
        is_fatal=True,
        accepted=_FALSE,
    ),
    Unsupported(
        ("definitions.import_backend", "definitions.https.url"),
        "definitions are imported only from local files",
        is_fatal=True,
        accepted=("local_filesystem", "local", "rabbit_definitions_import_local_filesystem"),
    ),
    Unsupported(("auth_cache.cache_module*",), "there is one implementation of the cache"),
    Unsupported(("-config", "-args_file"), "move that file's settings to advanced.config", is_fatal=True),
    Unsupported(("mqtt.ssl_cert_client_id_from",), "client IDs are not tied to certificates", is_fatal=True),
    Unsupported(("web_stomp.use_http_auth",), "send credentials in the CONNECT frame", accepted=_FALSE),
    Unsupported(("password_hashing_module",), "the broker chooses the hash algorithm of new passwords"),
    Unsupported(
        ("default_users.*", "default_policies.*", "default_limits.*"),
        "declare users, policies and limits in a definitions file",
    ),
    # Durability
    Unsupported(
        ("quorum_queue.initial_cluster_size", "quorum_queue.*.target_group_size"),
        "a queue has 3 replicas unless it is declared with x-quorum-initial-group-size",
        is_fatal=True,
        accepted=("1", "2", "3"),
    ),
    Unsupported(
        ("*.data_dir", "*.wal_data_dir", "mnesia.dir"), "all data is stored in MQ_HOME", is_fatal=True
    ),
    Unsupported(
        ("prevent_startup_if_node_was_reset",),
        "an empty MQ_HOME starts a new cluster",
        is_fatal=True,
        accepted=_FALSE,
    ),
    Unsupported(
        ("rabbitmq_shovel.shovels*",),
        "static shovels would not run; declare them as parameters in a definitions file",
        is_fatal=True,
        accepted=("none",),
    ),
    Unsupported(
        ("*shovel.topology.predeclared",),
        "set src-predeclared and dest-predeclared in each shovel",
        accepted=_FALSE,
    ),
    Unsupported(("*shovel.*", "*federation.*"), "each shovel and upstream has its own settings"),
    Unsupported(("RABBITMQ_MNESIA_*",), "all data is stored in MQ_HOME"),
    # Popular keys that are safe to ignore
    Unsupported(
        ("cluster_formation.*",),
        "machines find each other through MQ_PEERS, and retry until the cluster is formed",
    ),
    Unsupported(
        ("cluster_partition_handling*",),
        "a minority always stops serving clients",
        accepted=("pause_minority",),
    ),
    Unsupported(("queue_master_locator", "queue_leader_locator"), "queue leaders are balanced automatically"),
    Unsupported(
        (
            *(
                f"*tcp_listen_options{option}"
                for option in ("", ".[0-9]*", ".backlog", ".nodelay", ".linger*")
            ),
            *(
                f"*tcp_listen_options.{option}"
                for option in ("*buf*", "keepalive", "exit_on_close", "*send*")
            ),
            *(f"*tcp_listen_options.{option}" for option in ("packet", "reuseaddr", "*watermark", "tos")),
            "*num_*acceptors*",
        ),
        "socket options are not configurable",
    ),
    Unsupported(("log.*", "RABBITMQ_LOG*"), "each process has one log, with one level, in MQ_HOME/logs"),
    Unsupported(("+*", "-*"), "there is no Erlang VM"),
    Unsupported(("leading text",), "as in RabbitMQ, the value must start with a flag, not with a quote"),
    Unsupported(("*mqtt.max_connections", "*stomp.max_connections"), "connection_max limits all protocols"),
    Unsupported(("mqtt.retained_message_store*", "mqtt.durable_queue_type"), "all MQTT state is replicated"),
    Unsupported(("web_stomp.ws_frame",), "only frames that are not UTF-8 are binary", accepted=("text",)),
    Unsupported(("stream.*",), "the stream protocol is not served"),
    Unsupported(
        (
            "*_timeout",
            "*ssl_cert_login_san_*",
            "ssl_allow_poodle_attack",
            "mqtt.disconnect_on_unauthorized",
            "auth_ldap.*",
            "rabbitmq_auth_backend_ldap.*",
            "*trust_store.*",
            "definitions.tls.*",
            "auth_oauth2.*_endpoint",
            "auth_oauth2.verify_aud",
            "auth_oauth2.scope_aliases.*",
            "auth_oauth2.https.*",
            "management.oauth_*",
            "management.cors*",
            "management.listener.server.*",
            "management.require_auth_for_api_reference",
            "track_auth_attempt_source",
            "*_tags.*",
            "distribution.*",
            "kernel.*",
            "*tracing.*",
            "*amqp1_0.*",
            "mqtt.max_packet_size_*",
            "rabbitmq_stream.*",
        ),
        "this broker has no such setting",
    ),
    UNKNOWN_ACCESS_KEYS,
    Unsupported(("*",), "this broker has no such setting"),
)
