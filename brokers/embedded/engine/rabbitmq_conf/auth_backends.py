"""The rules for ``auth_backends``, ``auth_http`` and ``auth_cache``."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from brokers.embedded.engine.config import ConfigError
from brokers.embedded.engine.rabbitmq_conf import syntax
from brokers.embedded.engine.rabbitmq_conf.rules import (
    Condition,
    Context,
    Rule,
    existing_path,
    first,
    join,
    secret,
)
from brokers.embedded.engine.rabbitmq_conf.syntax import Entry, choice

_CACHED: Final = "auth_cache.cached_backend"
_TLS: Final = "auth_http.ssl_options"
_ROLES: Final = ("authn", "authz")


def _backend(context: Context, key: str, role: str) -> str:
    """Return the name in ``MQ_AUTH_BACKENDS`` of the backend that ``key`` sets for ``role``."""
    entries = context.find(f"{key}.{role}", key, f"{key}.auth[nz]")
    if not entries:
        return "internal"  # The default of the cached backend.
    entry = entries[0]
    # Erlang's format has a pair of modules for separate backends.
    names: list[str] = re.findall(r"\w+", entry.value.replace("rabbit_auth_backend_", ""))
    name = names[0 if role == "authn" else -1] if len(names) in (1, 2) else ""
    if name == "cache" and key != _CACHED:
        # The other backends answer from memory, so a cache would only delay revocations.
        return _backend(context, _CACHED, role).replace("http", "cached_http")
    if name not in ("internal", "http", "oauth", "oauth2"):
        raise ConfigError(
            f"{entry} is {entry.value!r}, which is not supported, and ignoring it would change who can log "
            "in; use one of internal, http, oauth2 and cache"
        )
    return "oauth2" if name == "oauth" else name


def _backends(entries: Sequence[Entry], context: Context) -> str | None:
    chain = {}
    for entry in context.find("auth_backends", "auth_backends.*"):
        if not (match := re.fullmatch(r"(auth_backends\.(\d+))(\.auth[nz])?", entry.key)):
            raise ConfigError(f"{entry} is invalid; use a numbered key such as auth_backends.1")
        authn, authz = (_backend(context, match[1], role) for role in _ROLES)
        if authz == "oauth2" != authn:
            raise ConfigError(f"{entry}: oauth2 can authorize only its own logins; use it for authn too")
        if authn == "oauth2" and not (context.value("auth_oauth2.issuer") or context.env.MQ_OAUTH_ISSUER):
            raise ConfigError(f"{entry}: OAuth 2 requires auth_oauth2.issuer; set it to the provider's URL")
        chain[int(match[2])] = authn if authn == authz else f"{authn}/{authz}"
    backends = join(chain[number] for number in sorted(chain))
    return None if backends in ("", "internal") else backends


def _if_backend_is_used(name: str) -> Condition:
    def is_met(context: Context) -> bool:
        return name in (context.env.text("MQ_AUTH_BACKENDS") or _backends((), context) or "")

    return Condition(f"{name} in auth_backends", is_met)


def _timeout(value: str) -> str:
    return "60000" if value == "infinity" else syntax.integer(value)


def _server_name(entries: Sequence[Entry], context: Context) -> str | None:
    if entries[0].value in ("none", "disable"):
        context.warn(entries[0], "is ignored: the certificate must match the host of the URL")
        return None
    return entries[0].value


USES_OAUTH: Final = _if_backend_is_used("oauth2")
USES_HTTP: Final = _if_backend_is_used("http")

AUTH_BACKEND_RULES: Final = (
    Rule("MQ_AUTH_BACKENDS", ("auth_backends", "auth_backends.*", _CACHED, f"{_CACHED}.*"), _backends),
    Rule("MQ_AUTH_CACHE_TTL", ("auth_cache.cache_ttl",), first(syntax.integer), USES_HTTP),
    Rule("MQ_AUTH_CACHE_REFUSALS", ("auth_cache.cache_refusals",), first(syntax.boolean), USES_HTTP),
    Rule("MQ_AUTH_HTTP_METHOD", ("auth_http.http_method",), first(choice("get", "post")), USES_HTTP),
    *(
        Rule(f"MQ_AUTH_HTTP_{path.upper()}_PATH", (f"auth_http.{path}_path",), first(), USES_HTTP)
        for path in ("user", "vhost", "resource", "topic")
    ),
    Rule("MQ_AUTH_HTTP_REQUEST_TIMEOUT", ("auth_http.request_timeout",), first(_timeout), USES_HTTP),
    Rule("MQ_AUTH_HTTP_CONNECTION_TIMEOUT", ("auth_http.connection_timeout",), first(_timeout), USES_HTTP),
    Rule("MQ_AUTH_HTTP_TLS_CA", (f"{_TLS}.cacertfile",), existing_path, USES_HTTP),
    Rule("MQ_AUTH_HTTP_TLS_CERT", (f"{_TLS}.certfile",), existing_path, USES_HTTP),
    Rule("MQ_AUTH_HTTP_TLS_KEY", (f"{_TLS}.keyfile",), existing_path, USES_HTTP),
    Rule("MQ_AUTH_HTTP_TLS_KEY_PASSWORD", (f"{_TLS}.password",), secret, USES_HTTP),
    Rule(
        "MQ_AUTH_HTTP_TLS_VERIFY",
        (f"{_TLS}.verify",),
        first(choice(verify_peer="yes", verify_none="no")),
        USES_HTTP,
    ),
    Rule(
        "MQ_AUTH_HTTP_TLS_SERVER_NAME",
        (f"{_TLS}.sni", f"{_TLS}.server_name_indication"),
        _server_name,
        USES_HTTP,
    ),
)
