"""A subprocess that sends one message with Apprise. It reads and writes JSON on stdin and stdout.

Apprise supports over a hundred services, follows redirects and resolves host names itself. To prevent
server-side request forgery, every name lookup in this process is checked by ``safe_http``. Only
HTTPS services are allowed, and none that runs programs, writes files or loads code. Options that read files
or disable certificate verification are rejected. The process has none of the console's secrets and can be
killed safely.
"""

from __future__ import annotations

import json
import logging
import re
import socket
import sys
from dataclasses import asdict, dataclass, field
from typing import Any, Final
from urllib.parse import urlsplit

import msgspec
from django.conf import settings

from brokers.system.network import safe_http
from brokers.system.secret_url import SecretUrl
from brokers.system.tls import disable_strict_flag_in_libraries

FIXED_HOST_SERVICES: Final = frozenset(
    {
        "46elks", "bulksms", "clicksend", "dingtalk", "discord", "feishu", "flock", "gchat", "ifttt",
        "jira", "join", "lark", "line", "msgbird", "opsgenie", "pagerduty", "pagertree", "pbul", "plivo", "pover",
        "prowl", "psafers", "pushplus", "ringc", "schan", "signl4", "sinch", "slack", "spike", "splunk", "tgram",
        "threema", "twilio", "twist", "victorops", "vonage", "webex", "wecombot", "whatsapp", "wxteams",
    }
)  # fmt: skip
"""Services with fixed hosts. In place of a host, their URLs have a token or an ID, which can be numeric."""
CUSTOM_HOST_SERVICES: Final = frozenset(
    {
        "barks", "gotifys", "matrixs", "mmosts", "nctalks", "ntfys", "rockets", "signals", "synologys", "workflow",
        "workflows", "zulip",
    }
)  # fmt: skip
"""Services whose host is in the URL. All use TLS."""
ALLOWED_SERVICES: Final = FIXED_HOST_SERVICES | CUSTOM_HOST_SERVICES
FORBIDDEN_OPTIONS: Final = frozenset(
    {
        "attach", "cto", "e2ee", "file_url", "filename", "format", "optional", "overflow", "redirect", "retry",
        "rto", "store", "template", "verify", "wait",
    }
)  # fmt: skip
"""Options that read files, hide failures or change how the message is sent."""


class ChatUrlRejected(Exception):
    """The URL is not allowed. The message is shown to the user."""


@dataclass(frozen=True, slots=True)
class ChatMessage:
    title: str
    body: str
    type: str
    """A value of Apprise's ``NotifyType``."""


@dataclass(frozen=True, slots=True)
class ChatRequest:
    """The input of the process. Without a message, the URL is only validated."""

    url: str = field(repr=False)
    message: ChatMessage | None = None
    allowed: tuple[str, ...] = ()
    """The value of ``MQ_OUTGOING_ALLOWED``."""
    allowlist: tuple[str, ...] = ()
    """The networks that an administrator has allowed in the console."""


@dataclass(frozen=True, slots=True)
class ChatResponse:
    """The output of the process. ``is_permanent`` means that a retry would fail too."""

    ok: bool
    detail: str
    is_permanent: bool = False


def main() -> None:
    """Handle one request from stdin."""
    request = msgspec.convert(json.load(sys.stdin), ChatRequest)
    settings.configure(MQ_OUTGOING_ALLOWED=list(request.allowed))
    disable_strict_flag_in_libraries()
    json.dump(asdict(handle_request(request)), sys.stdout)


def handle_request(request: ChatRequest, services: frozenset[str] = ALLOWED_SERVICES) -> ChatResponse:
    """Validate the URL, and send the message if the request contains one."""
    try:
        service = find_service(request.url, services, request.allowlist)
    except ChatUrlRejected as error:
        return ChatResponse(ok=False, detail=str(error), is_permanent=True)
    if request.message is None:
        return ChatResponse(ok=True, detail=str(service.service_name))
    restrict_name_resolution(request.allowlist)
    log = _RedactingHandler(request.url)
    logger = logging.getLogger("apprise")
    logger.handlers = [log]
    logger.propagate = False
    logger.setLevel(logging.WARNING)
    if _notify(service, request.message):
        return ChatResponse(ok=True, detail=f"accepted by {service.service_name}")
    return ChatResponse(ok=False, detail=log.text or f"rejected by {service.service_name}")


def _notify(service: Any, message: ChatMessage) -> bool:
    from apprise import Apprise, NotifyType

    sender = Apprise()
    sender.add(service)
    return bool(sender.notify(title=message.title, body=message.body, notify_type=NotifyType(message.type)))


def restrict_name_resolution(allowlist: safe_http.Allowlist = ()) -> None:
    """Patch ``socket.getaddrinfo`` so that names resolve only to allowed addresses."""
    original_getaddrinfo = socket.getaddrinfo

    def checked_getaddrinfo(host: Any, port: Any, *args: Any, **kwargs: Any) -> Any:
        addresses = original_getaddrinfo(host, port, *args, **kwargs)
        name = host.decode() if isinstance(host, bytes) else str(host)
        try:
            safe_http.resolve(name, 0, lambda _host, _port: addresses, allowlist=allowlist)
        except safe_http.AddressRefused as error:
            raise socket.gaierror(socket.EAI_FAIL, str(error)) from error
        return addresses

    socket.getaddrinfo = checked_getaddrinfo


def find_service(url: str, services: frozenset[str], allowlist: safe_http.Allowlist = ()) -> Any:
    """Return the Apprise plugin for ``url``. Raises ``ChatUrlRejected``."""
    from apprise import Apprise, AppriseAsset
    from apprise.plugins import url_to_dict

    scheme = urlsplit(url).scheme.lower()
    if scheme != "https" and scheme not in services:
        raise ChatUrlRejected(
            f"{scheme + '://' if scheme else 'This'} is not a supported service. Use one of: "
            f"{', '.join(sorted(services))}"
        )
    # Use Apprise's parser: unlike urllib, it also reads options after ";" and "#". Check them before the plugin is
    # created, which may already open a file.
    arguments = url_to_dict(url) or {}
    options = {name.strip(" +-:").lower() for name in arguments.get("qsd", ())}
    if forbidden := sorted(options & FORBIDDEN_OPTIONS):
        raise ChatUrlRejected(f"The option {forbidden[0]} is not allowed. Remove it from the URL.")
    asset = AppriseAsset(secure_logging=True, plugin_paths=[])
    plugin = Apprise.instantiate(url, asset=asset, suppress_exceptions=True)
    schemes = None if plugin is None else _schemes(plugin)
    if plugin is None or schemes is None or schemes.isdisjoint(services):
        raise ChatUrlRejected("The URL is not a valid Apprise URL for a supported service.")
    if scheme == "https" or scheme in FIXED_HOST_SERVICES:
        # An https URL was copied from the service, and Apprise has recognized it.
        return plugin
    host = urlsplit(url).hostname or ""
    if re.fullmatch(r"[0-9.]+|\[?[0-9a-fA-F:]*:[0-9a-fA-F:.]*\]?", host) or host == "localhost":
        try:
            safe_http.resolve(host, 443, allowlist=allowlist)
        except safe_http.AddressRefused as error:
            raise ChatUrlRejected(str(error)) from error
    return plugin


def _schemes(plugin: Any) -> set[str]:
    secure = plugin.secure_protocol or ()
    return {secure} if isinstance(secure, str) else set(secure)


class _RedactingHandler(logging.Handler):
    """Collects Apprise's error messages, with all parts of the URL redacted."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self._url = SecretUrl(url, "scheme")
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(" ".join(self._url.redact(record.getMessage()).split()))

    @property
    def text(self) -> str:
        return " ".join(self.lines)[:300]


if __name__ == "__main__":
    main()
