"""SSRF-safe connections to user-supplied URLs: webhooks, management APIs and brokers.

Users must not reach internal hosts through this machine. The host name is resolved once, every IP address is
checked, and the connection is pinned to a checked address. Redirects are not followed, and time and size are
limited. Private networks can be allowed with ``MQ_OUTGOING_ALLOWED``, or with the *allowlist* that an
administrator maintains in the console for notification channels.
"""

from __future__ import annotations

import http.client
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Any, Final
from urllib.parse import urlsplit

from django.conf import settings

from brokers.system.tls import create_client_context

TIMEOUT_S: Final = 10.0
"""Time limit for the whole request, excluding name resolution."""
MAX_RESPONSE_BYTES: Final = 64 * 1024
"""The rest of a response body is ignored."""
MAX_NAMED_ADDRESSES: Final = 4
HTTP_PORTS: Final = {"https": 443, "http": 80}
"""Default ports by URL scheme."""
AMQP_PORTS: Final = {"amqps": 5671, "amqp": 5672}
NAT64_NETWORKS: Final = (ip_network("64:ff9b::/96"), ip_network("64:ff9b:1::/48"))
INTERNAL_NETWORKS: Final = (ip_network("fec0::/10"), ip_network("168.63.129.16/32"))
"""IPv6 site-local addresses and Azure's host services, which ``ipaddress`` reports as global."""
PRIVATE_NETWORKS: Final = tuple(
    ip_network(text)
    for text in (
        "10.0.0.0/8",
        "172.16.0.0/12",
        "192.168.0.0/16",
        "100.64.0.0/10",
        "127.0.0.0/8",
        "fc00::/7",
        "::1",
    )
)
"""An allowlist admits only addresses in these networks, and therefore no link-local ones."""
METADATA_NETWORKS: Final = (
    ip_network("100.100.100.200/32"),  # Alibaba Cloud
    ip_network("fd00:ec2::/32"),  # AWS
    ip_network("fd20:ce::254/128"),  # Google Cloud
    ip_network("fd00:c1::a9fe:a9fe/128"),  # Oracle Cloud
    ip_network("fd00:a9fe:a9fe::1/128"),  # Akamai
    ip_network("fd00:42::42/128"),  # Scaleway
)
"""The cloud metadata services in ``PRIVATE_NETWORKS``. They hand out credentials, so no allowlist admits them."""
_HOST: Final = re.compile(r"[A-Za-z0-9._\-]+|\[[0-9A-Fa-f:.]+\]|[0-9A-Fa-f:.]+")

Address = IPv4Address | IPv6Address
Allowlist = Sequence[str] | None
"""The networks that an administrator has allowed in the console, or None if only the variable applies."""
Resolver = Callable[[str, int], Sequence[tuple[Any, ...]]]


class AddressRefused(Exception):
    """The URL is invalid or not allowed. The message is shown to the user who entered it."""


class RequestFailed(Exception):
    """The request got no usable response. If ``sent`` is true, the server may have received it."""

    def __init__(self, text: str, *, sent: bool = True) -> None:
        super().__init__(text)
        self.sent = sent


@dataclass(frozen=True, slots=True)
class CheckedAddress:
    """A validated URL, with the IP addresses that connections may use."""

    scheme: str
    host: str
    port: int
    path: str
    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Response:
    """An HTTP response. A long body is truncated."""

    status: int
    headers: Mapping[str, str]
    body: bytes


def _getaddrinfo(host: str, port: int) -> Sequence[tuple[Any, ...]]:
    return socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)


def resolve(
    host: str, port: int, resolver: Resolver = _getaddrinfo, *, allowlist: Allowlist = None
) -> tuple[str, ...]:
    """Return the IP addresses of ``host``. Raises ``AddressRefused`` unless all are allowed.

    One disallowed address is enough to reject the host, because the owner of the DNS name controls which
    address a connection would use.
    """
    try:
        records = resolver(host, port)
    except (OSError, UnicodeError) as error:
        raise AddressRefused(f"cannot resolve the host name {host!r:.100}") from error
    addresses = tuple(dict.fromkeys(str(entry[4][0]).partition("%")[0] for entry in records))
    if not addresses:
        raise AddressRefused(f"the host name {host!r:.100} has no IP address")
    for text in addresses:
        if not is_allowed(ip_address(text), allowlist):
            subject = text if host.lower() == text else f"{host:.100} resolves to {text}, which"
            raise AddressRefused(f"{subject} is not a public IP address. {_advise(addresses, allowlist)}")
    return addresses


def _advise(addresses: Sequence[str], allowlist: Allowlist) -> str:
    """Return the instruction for allowing a host. It names all refused addresses, such as both of localhost."""
    refused = [address for address in map(ip_address, addresses) if not is_allowed(address, allowlist)]
    names = " and ".join(str(_embedded_ipv4(address)) for address in refused[:MAX_NAMED_ADDRESSES])
    if allowlist is not None and all(map(can_be_allowlisted, refused)):
        return (
            f"To allow it, an administrator must add {names} under Settings > Notifications > Allowed "
            "addresses. No restart is needed"
        )
    return f"To allow it, an administrator must add {names} to MQ_OUTGOING_ALLOWED and restart the console"


def can_be_allowlisted(address: Address) -> bool:
    """Return whether ``address`` is a private or loopback address, and not that of a cloud metadata service."""
    # Only a mapped address certainly reaches its IPv4 address. A translator can read other bits (RFC 6052).
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    inner = mapped or address
    is_private = any(inner in network for network in PRIVATE_NETWORKS)
    return is_private and not any(inner in network for network in METADATA_NETWORKS)


def is_allowed(address: Address, allowlist: Allowlist = None) -> bool:
    """Return whether ``address`` is public, or in a network of ``MQ_OUTGOING_ALLOWED`` or ``allowlist``."""
    inner = _embedded_ipv4(address)
    networks = [ip_network(text, strict=False) for text in settings.MQ_OUTGOING_ALLOWED]
    if allowlist and can_be_allowlisted(address):
        networks += map(ip_network, allowlist)
    if any(inner in network for network in networks):
        return True
    return all(_is_public(candidate) for candidate in (address, inner))


def _embedded_ipv4(address: Address) -> Address:
    """Return the IPv4 address embedded in an IPv6 address, or the address itself."""
    if isinstance(address, IPv4Address):
        return address
    inner = address.ipv4_mapped or address.sixtofour
    if inner is None and address.teredo is not None:
        inner = address.teredo[1]
    if inner is None and any(address in network for network in NAT64_NETWORKS):
        inner = IPv4Address(int(address) & 0xFFFFFFFF)
    if inner is None and int(address) >> 32 == 0 and int(address) > 1:
        # "IPv4-compatible" addresses are deprecated but still supported
        inner = IPv4Address(int(address))
    return inner or address


def _is_public(address: Address) -> bool:
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return True  # the embedded IPv4 address is checked separately
    if any(address in network for network in INTERNAL_NETWORKS):
        return False
    return address.is_global and not (
        address.is_multicast or address.is_reserved or address.is_unspecified or address.is_link_local
    )


def check_url(
    url: str,
    resolver: Resolver = _getaddrinfo,
    schemes: Mapping[str, int] = HTTP_PORTS,
    *,
    allowlist: Allowlist = None,
) -> CheckedAddress:
    """Validate and resolve ``url``. Raises ``AddressRefused``. Also use it to validate forms."""
    if len(url) > 2000 or any(not c.isprintable() or c.isspace() for c in url):
        raise AddressRefused("invalid URL: it is too long, or contains white space or unprintable characters")
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:  # Its text can quote a password.
        raise AddressRefused("invalid URL: the host or port is malformed") from None
    if parts.scheme not in schemes:
        raise AddressRefused(f"the URL must start with {' or '.join(f'{scheme}://' for scheme in schemes)}")
    if parts.username is not None or parts.password is not None:
        raise AddressRefused(
            "the URL must not contain a user name or password, because they would be visible; use a header "
            "or a secret"
        )
    host = parts.hostname or ""
    if not host or not _HOST.fullmatch(host):
        raise AddressRefused("invalid URL: the host is missing or malformed")
    port = schemes[parts.scheme] if port is None else port
    if port == 0:
        raise AddressRefused("invalid URL: port 0 is not allowed")
    path = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    return CheckedAddress(parts.scheme, host, port, path, resolve(host, port, resolver, allowlist=allowlist))


def connect(target: CheckedAddress, timeout: float = TIMEOUT_S) -> socket.socket:
    """Connect to the first checked address that responds, using TLS if the scheme requires it.

    Raises ``OSError`` (including TLS errors) if no connection and handshake complete within ``timeout``
    seconds.
    """
    deadline = time.monotonic() + timeout
    for number, address in enumerate(target.addresses, 1):
        remaining_s = max(0.1, deadline - time.monotonic())
        try:
            sock = socket.create_connection((address, target.port), remaining_s)
            break
        except OSError:
            if number == len(target.addresses):
                raise
    if target.scheme not in ("https", "amqps"):
        return sock
    sock.settimeout(max(0.1, deadline - time.monotonic()))
    try:
        return create_client_context().wrap_socket(sock, server_hostname=target.host)
    except BaseException:
        sock.close()
        raise


def request(
    method: str,
    url: str,
    body: bytes | None = None,
    headers: Mapping[str, str] | None = None,
    *,
    timeout: float = TIMEOUT_S,
    max_bytes: int = MAX_RESPONSE_BYTES,
    resolver: Resolver = _getaddrinfo,
    allowlist: Allowlist = None,
) -> Response:
    """Send an HTTP request and return the response.

    Raises:
        AddressRefused: If the URL is rejected; nothing was sent.
        RequestFailed: If there is no usable response.
    """
    target = check_url(url, resolver, allowlist=allowlist)
    deadline = time.monotonic() + timeout
    connection = _PinnedConnection(target, timeout)
    try:
        try:
            connection.connect()
        except (OSError, ValueError) as error:
            raise RequestFailed(f"cannot connect to {target.host}: {error!s:.200}", sent=False) from error
        with _enforce_deadline(connection.sock, deadline):
            connection.request(method, target.path, body, dict(headers or {}))
            response = connection.getresponse()
            if 300 <= response.status < 400:
                raise RequestFailed(
                    f"{target.host} responded with a redirect ({response.status}); redirects are not followed"
                )
            response_body = _read_body(response, max_bytes)
        return Response(response.status, dict(response.getheaders()), response_body)
    except http.client.HTTPException as error:
        # The exception may quote the response, which would leak the banners of other services to the user.
        raise RequestFailed(f"{target.host} did not send a valid HTTP response") from error
    except (OSError, ValueError) as error:
        raise RequestFailed(f"the request to {target.host} failed: {error!s:.200}") from error
    finally:
        connection.close()


@contextmanager
def _enforce_deadline(sock: socket.socket, deadline: float) -> Iterator[None]:
    """Abort reads in the block at ``deadline``. A socket timeout alone restarts with every byte."""
    timed_out = threading.Event()

    def abort() -> None:
        timed_out.set()
        with suppress(OSError):  # the socket may already be closed
            socket.socket.shutdown(sock, socket.SHUT_RDWR)

    timer = threading.Timer(max(0.0, deadline - time.monotonic()), abort)
    timer.daemon = True
    timer.start()
    try:
        yield
    except (OSError, http.client.HTTPException) as error:
        if timed_out.is_set() or isinstance(error, TimeoutError):  # either timeout may fire first
            raise TimeoutError("the response timed out") from error
        raise
    finally:
        timer.cancel()
    if timed_out.is_set():
        raise TimeoutError("the response timed out")


def _read_body(response: http.client.HTTPResponse, max_bytes: int) -> bytes:
    data = bytearray()
    while len(data) < max_bytes:
        part = response.read1(min(65536, max_bytes - len(data)))
        if not part:
            break
        data += part
    return bytes(data)


class _PinnedConnection(http.client.HTTPConnection):
    """A connection to a checked IP address. The host name is used only for TLS and the Host header."""

    def __init__(self, target: CheckedAddress, timeout: float) -> None:
        super().__init__(target.host, target.port, timeout=timeout)
        self._target = target
        # http.client omits the port from the Host header if it equals default_port.
        self.default_port = 443 if target.scheme == "https" else 80

    def connect(self) -> None:
        """Connect to the already validated IP address instead of resolving the host name again."""
        self.sock = connect(self._target, self.timeout or TIMEOUT_S)
