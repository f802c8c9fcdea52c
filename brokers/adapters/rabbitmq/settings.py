"""The validated connection settings of a RabbitMQ cluster."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Self
from urllib.parse import urlsplit

from brokers.adapters.rabbitmq.commands import Commands
from brokers.system.network import safe_http
from brokers.system.secret_url import SecretUrl


class InvalidSettings(ValueError):
    """A cluster's settings are invalid. The message tells the user what to change."""


@dataclass(frozen=True, slots=True)
class RabbitSettings:
    """The management ``urls`` (https://host:15671), ``amqp`` URLs (amqps://host:5671) and credentials.

    Without ``amqp``, the URLs are derived from RabbitMQ's listeners. ``commands`` runs RabbitMQ's CLI tools,
    or is None if that is not configured. ``pause_secret`` signs the links that a migration pauses.
    """

    urls: tuple[str, ...]
    user: str
    password: str = field(repr=False)
    amqp: tuple[str, ...]
    commands: Commands | None = None
    pause_secret: str = field(default="", repr=False)

    @classmethod
    def parse(cls, options: Mapping[str, Any]) -> Self:
        """Parse the stored JSON settings.

        Raises ``InvalidSettings``. Whether a host is allowed is checked only when connecting.
        """
        urls = tuple(_validate_url(url, safe_http.HTTP_PORTS) for url in _string_list(options, "urls"))
        if not urls:
            raise InvalidSettings("a management API URL is required, such as https://host:15671")
        user, password = (_string(options, name) for name in ("user", "password"))
        if not user:
            raise InvalidSettings("a RabbitMQ user is required")
        amqp = tuple(
            _validate_url(address, safe_http.AMQP_PORTS) for address in _string_list(options, "amqp")
        )
        try:
            commands = Commands.parse(options["commands"]) if options.get("commands") else None
        except ValueError as error:
            raise InvalidSettings(str(error)) from error
        return cls(urls, user, password, amqp, commands, _string(options, "pause_secret"))


def _string_list(options: Mapping[str, Any], name: str) -> list[str]:
    value = options.get(name) or []
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise InvalidSettings(f"{name!r} must be a list of URLs")
    return [item.strip() for item in value if item.strip()]


def _string(options: Mapping[str, Any], name: str) -> str:
    value = options.get(name, "")
    if not isinstance(value, str):
        raise InvalidSettings(f"{name!r} must be a string")
    return value


def _validate_url(text: str, schemes: Collection[str]) -> str:
    """Check that ``text`` is a URL with one of ``schemes``, and return it without a trailing slash."""
    url = SecretUrl(text, "path")
    try:
        parts = urlsplit(text)
        host, _port = parts.hostname, parts.port
    except ValueError:  # Its text can quote a password.
        raise InvalidSettings("invalid URL: the host or port is malformed") from None
    if parts.username is not None or parts.password is not None:
        # Do not quote the URL, because it contains a password.
        raise InvalidSettings("a URL must not contain a username or password; enter them in their own fields")
    if parts.scheme not in schemes or not host:
        prefixes = " or ".join(f"{scheme}://" for scheme in schemes)
        raise InvalidSettings(f"{str(url)!r:.200} must start with {prefixes} and include a host")
    if parts.query or parts.fragment:
        raise InvalidSettings(
            f"{str(url)!r:.200} must not have a query string or fragment; remove everything from ? or #"
        )
    return text.rstrip("/")
