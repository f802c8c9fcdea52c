"""Settings for OAuth 2 logins of AMQP clients, from the ``MQ_OAUTH_`` variables. See docs/guides/oauth2.md."""

from __future__ import annotations

import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from brokers.embedded.engine.config import ConfigError
from brokers.system.environment import OAUTH_ALGORITHMS, Environment
from brokers.system.tls import create_client_context

MAX_TOKEN_BYTES: Final = 16 * 1024


@dataclass(frozen=True, slots=True)
class OAuthSettings:
    issuer: str
    resource_server_id: str
    scope_prefix: str
    jwks_url: str = ""
    """Empty: taken from the issuer's discovery document."""
    ca_file: str | None = None
    algorithms: tuple[str, ...] = OAUTH_ALGORITHMS
    scope_claims: tuple[str, ...] = ("scope",)
    username_claims: tuple[str, ...] = ("sub", "client_id")

    def tls_context(self) -> ssl.SSLContext:
        return create_client_context(self.ca_file)


def from_environment(environment: Mapping[str, str] = os.environ) -> OAuthSettings | None:
    """Return the settings, or None if OAuth 2 is off. Raises ``ConfigError`` for unusable ones."""
    env = Environment(environment)
    issuer = env.MQ_OAUTH_ISSUER
    server_id = env.MQ_OAUTH_RESOURCE_SERVER_ID
    if not issuer and not server_id:
        return None
    if not issuer or not server_id:
        raise ConfigError("OAuth 2 needs both MQ_OAUTH_ISSUER and MQ_OAUTH_RESOURCE_SERVER_ID")
    settings = OAuthSettings(
        issuer,
        server_id,
        env.MQ_OAUTH_SCOPE_PREFIX or f"{server_id}.",
        env.MQ_OAUTH_JWKS_URL,
        env.MQ_OAUTH_CA,
        env.MQ_OAUTH_ALGORITHMS,
        ("scope", *env.MQ_OAUTH_ADDITIONAL_SCOPES_KEY),
        (*env.MQ_OAUTH_PREFERRED_USERNAME_CLAIMS, "sub", "client_id"),
    )
    if settings.ca_file is None:
        return settings  # Loading the system's CAs is slow, and reveals no invalid setting.
    try:
        settings.tls_context()
    except OSError as error:
        raise ConfigError(f"MQ_OAUTH_CA ({settings.ca_file}) must be a readable PEM file: {error}") from error
    return settings
