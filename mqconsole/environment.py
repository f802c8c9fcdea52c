"""Read environment variables, with errors that name the invalid variable and the expected format."""

from __future__ import annotations

import os
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from ipaddress import ip_network
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from django.core.exceptions import ImproperlyConfigured

MAIL_TIMEOUT_S: Final = 10
"""The timeout for each step of an SMTP session."""
_PORTS: Final = {"smtp": 587, "smtps": 465, "smtp+plain": 25}

_TRUE = {"1", "true", "yes", "on"}
_FALSE = {"", "0", "false", "no", "off"}


def get_bool(name: str, default: bool = False) -> bool:
    """Read a boolean: yes/no, true/false, on/off or 1/0. Raises ``ImproperlyConfigured`` otherwise."""
    raw = os.environ.get(name)
    if raw is None:
        return default
    value = raw.strip().lower()
    if value in _TRUE:
        return True
    if value in _FALSE:
        return False
    raise ImproperlyConfigured(f"{name} is {raw!r}; set it to yes or no.")


def get_int(name: str, default: int, minimum: int, maximum: int) -> int:
    """Read an integer from ``minimum`` to ``maximum``. Raises ``ImproperlyConfigured`` otherwise."""
    raw = os.environ.get(name, "").strip()
    if not raw:
        return default
    try:
        value = int(raw)
    except ValueError:
        raise ImproperlyConfigured(f"{name} is {raw!r}; set it to a whole number.") from None
    if not minimum <= value <= maximum:
        raise ImproperlyConfigured(f"{name} is {value}; it must be from {minimum} to {maximum}.")
    return value


def get_choice(name: str, default: str, choices: Sequence[str]) -> str:
    """Read one of ``choices``, ignoring case. Raises ``ImproperlyConfigured`` otherwise."""
    value = os.environ.get(name, "").strip().lower() or default
    if value not in choices:
        raise ImproperlyConfigured(f"{name} is {value!r}; set it to {' or '.join(choices)}.")
    return value


def get_url_template(name: str, placeholder: str) -> str:
    """Read an optional HTTP or HTTPS URL that contains ``placeholder``. Raises ``ImproperlyConfigured``."""
    value = os.environ.get(name, "").strip()
    if value and not (value.startswith(("http://", "https://")) and placeholder in value):
        raise ImproperlyConfigured(
            f"{name} is {value!r}; set it to an http:// or https:// URL that contains {placeholder}."
        )
    return value


def get_list(name: str, default: str = "") -> list[str]:
    """Read a comma-separated list, dropping empty items."""
    return [item.strip() for item in os.environ.get(name, default).split(",") if item.strip()]


def get_mapping(name: str) -> dict[str, str]:
    """Read key-value pairs such as "a=b, c=d". Raises ``ImproperlyConfigured``."""
    mapping = {}
    for item in get_list(name):
        key, equals, value = (part.strip() for part in item.rpartition("="))
        if not (key and equals and value):
            raise ImproperlyConfigured(
                f"{name} contains {item!r}, which is not a key=value pair; use the format a=b, c=d."
            )
        mapping[key] = value
    return mapping


def get_networks(name: str, default: str = "") -> list[str]:
    """Read a comma-separated list of IP networks. Raises ``ImproperlyConfigured`` for an invalid one."""
    items = get_list(name, default)
    for text in items:
        try:
            ip_network(text, strict=False)
        except ValueError:
            raise ImproperlyConfigured(
                f"{name} contains {text!r}; use IP networks or addresses, such as 10.0.0.0/8, 192.0.2.7."
            ) from None
    return items


def get_or_create_secret(name: str, path: Path, length: int = 50) -> str:
    """Return the variable ``name``, or the secret in ``path``, which is created with mode 600 if missing.

    Several processes may start at once on a new machine. The file appears atomically, and a process that
    loses the race reads the winner's secret.
    """
    configured = os.environ.get(name, "")
    if configured:
        return configured
    try:
        return path.read_text(encoding="ascii").strip()
    except FileNotFoundError:
        pass
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.{os.getpid()}.{secrets.token_hex(4)}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "w", encoding="ascii") as file:
        file.write(secrets.token_urlsafe(length) + "\n")
        file.flush()
        os.fsync(file.fileno())
    try:
        os.link(temporary, path)
    except FileExistsError:
        pass  # another process won the race; use its secret
    finally:
        temporary.unlink()
    return path.read_text(encoding="ascii").strip()


@dataclass(frozen=True, slots=True)
class MailServer:
    """SMTP settings. An empty ``host`` means that email is not configured."""

    host: str = ""
    port: int = 25
    user: str = ""
    password: str = field(default="", repr=False)
    starttls: bool = False
    tls: bool = False
    """True for implicit TLS (smtps), as opposed to STARTTLS."""


def get_mail_server(name: str) -> MailServer:
    """Parse the SMTP URL in the variable ``name``.

    ``smtp`` requires STARTTLS, ``smtps`` uses implicit TLS, and ``smtp+plain`` is unencrypted, for a local
    server. Raises ``ImproperlyConfigured`` with a message that never contains the password.
    """
    text = os.environ.get(name, "").strip()
    if not text:
        return MailServer()
    try:
        parts = urlsplit(text)
        port = parts.port
    except ValueError:
        raise ImproperlyConfigured(
            f"{name} is not a valid URL: its port is not a number from 1 to 65535."
        ) from None
    if parts.scheme not in _PORTS or not parts.hostname:
        raise ImproperlyConfigured(
            f"{name} has the scheme {parts.scheme!r}; use smtp://, smtps:// or smtp+plain:// and a host, "
            "such as smtp://user:password@mail.example.com:587."
        )
    return MailServer(
        host=parts.hostname,
        port=port or _PORTS[parts.scheme],
        user=unquote(parts.username or ""),
        password=unquote(parts.password or ""),
        starttls=parts.scheme == "smtp",
        tls=parts.scheme == "smtps",
    )
