"""Validates and normalizes the management and AMQP URLs that users enter for a RabbitMQ cluster."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final
from urllib.parse import SplitResult, urlsplit

from brokers.system.network import safe_http
from brokers.system.secret_url import SecretUrl
from brokers.text.translatable import gettext as _

MAX_URLS: Final = 16
"""The maximum number of URLs per cluster. Validation needs a DNS lookup for each."""


def parse_urls(text: str, parse_url: Callable[[SecretUrl], str]) -> list[str]:
    """Return the distinct URLs in ``text``, normalized by ``parse_url``. Raises ``ValueError``."""
    # Checked first, because a password can contain the separators. A page of the management UI can name a node.
    if "@" in re.sub(r"/#/\S*", "", text):
        raise ValueError(
            _("%s: remove the username and password from the URL and enter them in their own fields.")
            % SecretUrl(text, "path")
        )
    urls = list(dict.fromkeys(parse_url(SecretUrl(word, "path")) for word in text.replace(",", " ").split()))
    if len(urls) > MAX_URLS:
        raise ValueError(_("Enter at most %d URLs. A few nodes of the cluster are enough.") % MAX_URLS)
    return urls


def parse_management_url(address: SecretUrl) -> str:
    """Normalize a management URL, which may be copied from a browser. Raises ``ValueError``."""
    parts = _split_url(address)
    if parts.query:
        raise ValueError(_("%s: remove the query string from the URL.") % address)
    path = parts.path.rstrip("/").removesuffix("/api")
    url = f"{parts.scheme}://{parts.netloc}{path}"
    _check_allowed(address, url, safe_http.HTTP_PORTS)
    return url


def parse_amqp_url(address: SecretUrl) -> str:
    """Normalize an AMQP URL to the form amqps://host:5671. Raises ``ValueError``."""
    parts = _split_url(address)
    if parts.scheme not in safe_http.AMQP_PORTS:
        raise ValueError(_("%s: an AMQP URL must start with amqps:// or amqp://") % address)
    if parts.path.strip("/") or parts.query:
        raise ValueError(
            _("%s: the URL must end after the port. Virtual hosts are discovered automatically.") % address
        )
    _check_allowed(address, f"{parts.scheme}://{parts.netloc}", safe_http.AMQP_PORTS)
    port = "" if parts.port else f":{safe_http.AMQP_PORTS[parts.scheme]}"
    return f"{parts.scheme}://{parts.netloc}{port}"


def _split_url(address: SecretUrl) -> SplitResult:
    try:
        return urlsplit(address.reveal())
    except ValueError as error:
        raise ValueError(_("%(address)s: %(reason)s") % {"address": address, "reason": error}) from error


def _check_allowed(address: SecretUrl, url: str, schemes: Mapping[str, int]) -> None:
    try:
        safe_http.check_url(url, schemes=schemes)
    except safe_http.AddressRefused as error:
        raise ValueError(_("%(address)s: %(reason)s") % {"address": address, "reason": error}) from error
