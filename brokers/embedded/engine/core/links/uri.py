"""AMQP URIs (https://www.rabbitmq.com/docs/uri-spec), and the removal of their secrets."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from brokers.system.secret_url import MASK, SecretUrl, percent_decode

PASSWORD_MASK: Final = MASK
TLS_FILE_OPTIONS: Final = frozenset({"cacertfile", "certfile", "keyfile"})
MAX_URI_CHARS: Final = 8192
"""The max length of a URI. It leaves room for an access token as the password."""

# An "@" after the host is rejected: it suggests a password with an unescaped "/" or "?", which would be displayed.
_URI: Final = re.compile(
    r"(?P<scheme>amqps?)://(?:(?P<user>[^:@/?]*)(?::(?P<password>[^@/?]*))?@)?"
    r"(?P<host>[\w.-]{0,253}|\[[0-9a-f:.]{2,45}\])(?::(?P<port>\d{1,5}))?"
    r"(?:/(?P<vhost>[^@/?]*))?(?:\?(?P<query>\w+=[^@&]*(?:&\w+=[^@&]*)*)?)?",
    re.IGNORECASE | re.ASCII,
)
_OPTION_FORMATS: Final = {
    **dict.fromkeys(("heartbeat", "channel_max"), "[0-9]{1,4}|[0-5][0-9]{4}|65535"),
    **dict.fromkeys(("connection_timeout", "frame_max"), "[0-9]{1,9}"),
    "server_name_indication": r"(?a)[\w:-]{1,63}(\.[\w-]{1,63})*\.?",
    "verify": "verify_peer|verify_none",
    "auth_mechanism": "(?i)plain|amqplain|external",
}
# Any other option may be a secret, or the rest of a passphrase with an unescaped "&".
_PUBLIC_OPTIONS: Final = "|".join((*_OPTION_FORMATS, *TLS_FILE_OPTIONS, "fail_if_no_peer_cert", "depth"))
_PASSWORDS: Final = re.compile(rf"(^\w+://[^:@/?]*:)[^@]+(?=@)|([?&](?!(?:{_PUBLIC_OPTIONS})=)\w+=)[^&]+")
_QUERY: Final = re.compile(rf"\?(?:{_PUBLIC_OPTIONS}|password)=.*", re.DOTALL)
_AMBIGUITIES: Final = {
    "#|%(?![0-9a-fA-F]{2})": "percent-encode # and %",
    r"^\w+://[^:@]*:[^:@]*:[^@]*@": "percent-encode : in the password",
    r"^\w+://:[^@]*@": "add a user name",
    r"^\w+://([^@]*@)?:[^@]*$|(?i:^amqps)://([^@]*@)?([/?]|$)": "add a host",
    r"^\w+://[^/?]*/(\?|$)": "remove the / after the host, or add a virtual host such as %2F",
    rf"(?:^[^?]*\?|&)({_PUBLIC_OPTIONS}|password)=.*&\1=": "set each option only once",
    rf"[?&](({'|'.join(_OPTION_FORMATS)})=[\w.:-]*%|auth_mechanism=[a-z]*[A-Z])": "use plain lowercase options",
    "[?&](username|virtual_host|host|port|node)=": "do not set the user or the address in an option",
}
"""The URIs that RabbitMQ's ``amqp_uri:parse`` rejects or reads differently, each with its remedy."""


class AmqpUri(SecretUrl):
    """A valid URI and its parts. Create it with ``parse``."""

    __slots__ = ("_password", "host", "is_tls", "options", "port", "redacted", "user", "vhost")

    def __init__(self, match: re.Match[str], options: Mapping[str, str]) -> None:
        super().__init__(match[0], "path")
        self.redacted = f"{match['scheme']}://" + re.sub(r"\?.+", "", match[0][match.start("host") :])
        """The URI without user, password and query. Stored checkpoints contain it, so it must not change."""
        self.is_tls = match["scheme"].lower() == "amqps"
        self.host: str = match["host"].strip("[]") or ("localhost" if match["port"] else "")
        self.port = int(match["port"] or (5671 if self.is_tls else 5672))
        self.vhost = _decode(match["vhost"] or "") or None
        """None selects the ``default_vhost`` of the link."""
        self.user = _decode(match["user"] or "guest")
        self._password = "guest" if match["password"] is None else _decode(match["password"])
        self.options = options
        """The decoded query, such as ``heartbeat`` (s), ``connection_timeout`` (ms) and the key's ``password``."""

    def __str__(self) -> str:
        return self.redacted.partition("#")[0]

    def reveal_password(self) -> str:
        return self._password

    @property
    def is_local(self) -> bool:
        """True for this cluster. The link's owner is authorized then, and the URI's credentials are ignored."""
        return not self.host

    def redact(self, text: str) -> str:
        """Return a broker's error text without control characters, and cut off where it quotes the password."""
        # The broker may truncate a long password. Masking a part of the user or vhost would reveal it.
        if self._password not in f"{self.user} {self.vhost}":
            boundary = r"\b" if len(self._password) < 8 and self._password.isalnum() else ""
            text = re.sub(f"(?s){boundary}{re.escape(self._password[:16])}{boundary}.*", PASSWORD_MASK, text)
        return "".join(char if char.isprintable() else " " for char in text)

    def to_local(self) -> AmqpUri:
        """Return the URI of the same virtual host in this cluster."""
        return self.parse(re.sub(r"^\w+://[^/]*", "amqp://", self.redacted))

    @classmethod
    def parse(cls, text: str) -> AmqpUri:
        """Parse ``text``. Raise ``ValueError``, which never quotes it, if it is malformed."""
        match = _URI.fullmatch(text) if len(text) <= MAX_URI_CHARS and text.isprintable() else None
        if match is None or not 0 < int(match["port"] or 1) < 2**16:
            raise ValueError(
                "not a valid URI; use amqp[s]://user:password@host:port/vhost?option=value, and "
                "percent-encode @, /, ? and & within its parts"
            )
        pairs = (pair.partition("=") for pair in (match["query"] or "").split("&") if pair)
        options = {name: _decode(value) for name, _, value in pairs}
        for name, pattern in _OPTION_FORMATS.items():
            if name in options and not re.fullmatch(pattern, options[name]):
                raise ValueError(f"the URI option '{name}' must match {pattern}")
        if len(_decode(match["vhost"] or "").encode()) > 255:
            raise ValueError("the virtual host of a URI must have at most 255 bytes")
        return cls(match, options)


def describe_ambiguity(value: Any, stored: Any = None) -> str:
    """Return why RabbitMQ would not read a parameter's URIs as ``AmqpUri`` does, or an empty string.

    Earlier releases have accepted such URIs, so those in the ``stored`` value keep their meaning.
    """
    known = list_uris(select_uris(stored))
    for uri in list_uris(select_uris(value)):
        for pattern, remedy in _AMBIGUITIES.items():
            if uri not in known and re.search(pattern, uri[:MAX_URI_CHARS]):
                return f"a URI is ambiguous; {remedy}"
    return ""


def select_uris(value: Any) -> list[object]:
    return [value[key] for key in sorted(value) if key.endswith("uri")] if isinstance(value, dict) else []


def _decode(text: str) -> str:
    try:
        return percent_decode(text)
    except UnicodeDecodeError:
        raise ValueError("the percent-encoded parts of a URI must be UTF-8") from None


def mask_passwords(uri: str) -> str:
    """Replace the password and unknown options with ``PASSWORD_MASK``, so that the URI can still be edited."""
    if not _URI.fullmatch(uri):
        return redact_uris(uri)
    return _PASSWORDS.sub(lambda match: (match[1] or match[2]) + PASSWORD_MASK, uri)


def list_uris(uris: object) -> list[str]:
    """Return the strings in any JSON value of a URI key. RabbitMQ also stores nested lists there."""
    if isinstance(uris, list):
        return [uri for item in uris for uri in list_uris(item)]
    return [uris] if isinstance(uris, str) else []


def redact_uris(uris: object) -> str:
    """Return one URI or a list of URIs as text, without user names, passwords and queries."""
    urls = (SecretUrl(_QUERY.sub("", uri), "path") for uri in list_uris(uris))
    return ", ".join(str(url).replace(f"{MASK}@", "").removesuffix(f"?{MASK}") for url in urls)


def mask_value(value: Any) -> Any:
    """Return the value of a parameter with masked passwords."""
    return map_uris(value, lambda _, uri: mask_passwords(uri))


def mask_definitions(definitions: Mapping[str, Any]) -> dict[str, Any]:
    """Return exported definitions with masked passwords in their parameters."""
    return {
        section: [{**row, "value": mask_value(row["value"])} for row in rows]
        if section == "parameters"
        else rows
        for section, rows in definitions.items()
    }


def map_uris(value: Any, convert: Callable[[str, str], str]) -> Any:
    """Return the JSON value of a parameter, with each URI replaced by ``convert(key, uri)``."""

    def visit(key: str, item: object) -> object:
        if isinstance(item, list):
            return [visit(key, uri) for uri in item]
        return convert(key, item) if isinstance(item, str) and key.endswith("uri") else item

    return {key: visit(key, item) for key, item in value.items()} if isinstance(value, dict) else value
