"""The client for RabbitMQ's management API.

The server is untrusted. ``brokers.system.network.safe_http`` decides which addresses are allowed, responses are
limited in time and size, and a response that is not RabbitMQ's is never shown to users.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import copy
from typing import Any, Final
from urllib.parse import quote, urlencode, urlsplit

from brokers.domain.errors import ClusterUnavailable, NotFound, OutcomeUnknown, RequestRejected
from brokers.system.network import safe_http
from brokers.text.translatable import gettext as _
from brokers.text.translatable import join_texts

REQUEST_TIMEOUT_S: Final = 10.0
"""The timeout for one management API request. A node with 10,000 queues responds in about one second."""
MAX_RESPONSE_BYTES: Final = 64 * 1024 * 1024
MAX_JSON_DEPTH: Final = 64
"""RabbitMQ lets a policymaker store values that are too deep for Python's recursion limit."""
_JSON_TOKEN: Final = re.compile(rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"?|[][{}]', re.DOTALL)
LOGIN_FAILED: Final = "Login failed"
"""The error text for wrong credentials.

It distinguishes them from a missing permission, which is also status 401.
"""
DOT_SEGMENTS: Final = frozenset({".", ".."})
"""Names that the management API cannot address: RabbitMQ treats them as relative path segments even if quoted."""
_IDEMPOTENT_METHODS: Final = ("GET", "PUT", "DELETE")

Request = Callable[..., safe_http.Response]


class HandlerCrashed(OutcomeUnknown):
    """RabbitMQ answered a request that changes something with status 500 and no reason."""


class Management:
    """A thread-safe management API client that fails over between nodes, trying the last responsive one first.

    ``urls`` are nodes of one cluster (https://host:15671). All methods raise ``ClusterError``:
    ``RequestRejected`` with RabbitMQ's reason, ``NotFound``, ``ClusterUnavailable``, and ``OutcomeUnknown``
    if a non-idempotent request gets no response.
    """

    def __init__(
        self, urls: tuple[str, ...], user: str, password: str, request: Request = safe_http.request
    ) -> None:
        self._urls = urls
        token = b64encode(f"{user}:{password}".encode()).decode()
        # No Accept header: DELETE-only endpoints respond with 406 to a request for JSON.
        self._headers = {"Authorization": f"Basic {token}"}
        self._request = request

    def per_url(self) -> list[Management]:
        """Return one client for each URL. These clients do not fail over to another node."""
        clients = []
        for url in self._urls:
            client = copy(self)
            client._urls = (url,)
            clients.append(client)
        return clients

    def get(self, *path: str, **query: object) -> Any:
        """Return the JSON at ``path``, as in ``get("queues", vhost, name)``. Each segment is quoted."""
        return self.call("GET", *path, query=query)

    def find_queue(self, vhost: str, name: str, **query: object) -> dict[str, Any]:
        """Return a queue's row, even if its node is down. ``query`` must not exclude the column ``name``.

        Raises ``NotFound`` only if the queue has been deleted.
        """
        with expect_rabbitmq_response():
            try:
                return dict(self.get("queues", vhost, name, **query))
            except NotFound:
                # With Mnesia, a classic queue whose node is down appears only in the listing.
                for row in self.get("queues", vhost, **query):
                    if row["name"] == name:
                        return dict(row)
                raise

    def version(self) -> str:
        """Return the version of the node that responds, such as ``4.2.5``, or "" if it reports none."""
        with expect_rabbitmq_response():
            return str(self.get("overview", columns="rabbitmq_version").get("rabbitmq_version", ""))

    def user_tags(self) -> frozenset[str]:
        """Return the tags of the console's user. Older releases report them as one string."""
        tags = self.get("whoami")["tags"]
        return frozenset(tags.split(",") if isinstance(tags, str) else tags)

    def put(self, *path: str, body: Mapping[str, Any]) -> bool:
        """Create or update the resource at ``path``, and return whether it is new."""
        return self._send("PUT", path, {}, body).status == 201

    def delete(self, *path: str, headers: Mapping[str, str] | None = None, **query: object) -> None:
        """Delete the resource at ``path``."""
        self._send("DELETE", path, query, None, headers)

    def post(self, *path: str, body: Mapping[str, Any]) -> Any:
        """Send a POST request, which is not retried if the response is lost."""
        return self.call("POST", *path, body=body)

    def call(
        self,
        method: str,
        *path: str,
        query: Mapping[str, object] | None = None,
        body: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> Any:
        """Return the response's JSON, or None if it is empty. ``timeout`` is in seconds."""
        response = self._send(method, path, query or {}, body, timeout=timeout)
        if not response.body:
            return None
        try:
            # Other responses are polled often and are not processed recursively, so they are pruned only if needed.
            if path[0] not in ("definitions", "parameters", "global-parameters", "exchanges"):
                with suppress(RecursionError):
                    return json.loads(response.body)
            return json.loads(_prune_json(response.body))
        except (ValueError, RecursionError) as error:
            raise not_rabbitmq_error() from error

    def _send(
        self,
        method: str,
        path: tuple[str, ...],
        query: Mapping[str, object],
        body: Mapping[str, Any] | None,
        extra_headers: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> safe_http.Response:
        if DOT_SEGMENTS.intersection(path):
            raise RequestRejected(
                _("RabbitMQ's management API cannot address an object whose name is one or two dots")
            )
        request_path = "/api/" + "/".join(quote(part, safe="") for part in path)
        if query:
            request_path += "?" + urlencode(query)
        data = None if body is None else json.dumps(body).encode()
        headers = {**self._headers, **(extra_headers or {})}
        if data is not None:
            headers["Content-Type"] = "application/json"
        errors = []
        for url in (urls := self._urls):
            try:
                response = self._request(
                    method,
                    url.rstrip("/") + request_path,
                    data,
                    headers,
                    timeout=timeout or REQUEST_TIMEOUT_S,
                    max_bytes=MAX_RESPONSE_BYTES + 1,
                )
            except safe_http.AddressRefused as error:
                errors.append(str(error))
                continue
            except safe_http.RequestFailed as error:
                if error.sent and method not in _IDEMPOTENT_METHODS:
                    raise OutcomeUnknown(
                        _("the request was sent, but RabbitMQ did not respond: %s") % error
                    ) from error
                errors.append(str(error))
                continue
            if response.status >= 500:
                reason = _error_reason(response.body) or _("HTTP error %s") % response.status
                text = _("%(host)s responded: %(reason)s") % {
                    "host": urlsplit(url).hostname,
                    "reason": reason,
                }
                if method not in _IDEMPOTENT_METHODS:
                    # Without a reason, the handler crashed, possibly after the change took effect.
                    if _error_reason(response.body):
                        raise RequestRejected(text)
                    raise HandlerCrashed(text) if response.status == 500 else OutcomeUnknown(text)
                errors.append(text)
                continue
            if url != urls[0]:
                # Replace the tuple instead of sorting a list, which other threads would see as empty during
                # the sort.
                self._urls = (url, *(other for other in urls if other != url))
            return _check_response(response)
        raise ClusterUnavailable(join_texts("; ", errors))


@contextmanager
def expect_rabbitmq_response() -> Iterator[None]:
    """Convert errors from parsing an untrusted response into a "not RabbitMQ" error."""
    try:
        yield
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise not_rabbitmq_error() from error


def not_rabbitmq_error() -> ClusterUnavailable:
    """Return the error for a response that is not RabbitMQ's. It quotes nothing from the response."""
    return ClusterUnavailable(_("the server at this URL is not RabbitMQ's management API"))


def _prune_json(text: bytes) -> bytes:
    """Replace the arrays and objects below ``MAX_JSON_DEPTH`` with null."""
    pruned, depth, kept_from = bytearray(), 0, 0
    for token in _JSON_TOKEN.finditer(text):
        if token[0] in b"[{":
            depth += 1
            if depth == MAX_JSON_DEPTH + 1:
                pruned += text[kept_from : token.start()] + b"null"
                kept_from = len(text)
        elif token[0] in b"]}":
            depth -= 1
            if depth == MAX_JSON_DEPTH:
                kept_from = token.end()
    return bytes(pruned) + text[kept_from:]


def _check_response(response: safe_http.Response) -> safe_http.Response:
    """Return ``response`` if it is successful, or raise the matching ``ClusterError``."""
    if len(response.body) > MAX_RESPONSE_BYTES:
        raise RequestRejected(
            _("RabbitMQ's response exceeds the limit of %s MiB") % (MAX_RESPONSE_BYTES >> 20)
        )
    if response.status < 300:
        return response
    reason = _error_reason(response.body)
    if response.status == 401 and reason in ("", LOGIN_FAILED):
        raise RequestRejected(
            _("RabbitMQ rejected the login; check the username and password in the cluster's settings")
        )
    if response.status == 401:
        raise RequestRejected(_("the console's RabbitMQ user is not permitted to do this: %s") % reason)
    if response.status == 404:
        specific_reason = reason if reason not in ("Not Found", "Object Not Found") else ""
        raise NotFound(specific_reason or _("the object does not exist in this cluster"))
    raise RequestRejected(reason or _("RabbitMQ rejected the request (%s)") % response.status)


def _error_reason(body: bytes) -> str:
    """Return the sanitized reason of a RabbitMQ error response, or an empty string for any other body."""
    try:
        document = json.loads(body[:10_000])
    except (ValueError, RecursionError):
        return ""
    reason = document.get("reason") if isinstance(document, dict) and "error" in document else None
    match reason:
        # RabbitMQ 3.10 reports a failed import as an Erlang record, in which the text is a list of bytes.
        case ["amqp_error", _, list(codes), _] if all(code in range(256) for code in codes):
            reason = bytes(map(int, codes)).decode(errors="replace")
    if not isinstance(reason, str):
        return ""
    return "".join(char if char.isprintable() else " " for char in reason[:300])
