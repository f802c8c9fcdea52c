"""A fake RabbitMQ management API with canned responses."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import urlsplit

from brokers.adapters.rabbitmq.management import Management
from brokers.system.network import safe_http

NOT_FOUND_RESPONSE: Final = safe_http.Response(404, {}, b'{"error":"Object Not Found","reason":"Not Found"}')


class FakeManagementApi:
    """Serve canned responses and record the requests.

    ``answers`` maps a URL-quoted path below ``/api/`` to a JSON value, a ``safe_http.Response`` or an
    exception to raise. ``requests`` records the method, path and body of each request. ``headers`` holds the
    headers of the last request.
    """

    def __init__(self, answers: Mapping[str, Any]) -> None:
        self.answers = dict(answers)
        self.requests: list[tuple[str, str, Any]] = []
        self.headers: Mapping[str, str] = {}
        self.management = Management(("http://rabbit:15672",), "ann", "s3cret", self._request)

    def _request(
        self, method: str, url: str, body: bytes | None, headers: Mapping[str, str], **limits: object
    ) -> safe_http.Response:
        path = urlsplit(url).path.removeprefix("/api/")
        self.requests.append((method, path, json.loads(body) if body else None))
        self.headers = headers
        response = self.answers.get(path)
        if isinstance(response, Exception):
            raise response
        if isinstance(response, safe_http.Response):
            return response
        if method in ("PUT", "DELETE"):
            return safe_http.Response(204, {}, b"")
        return (
            NOT_FOUND_RESPONSE
            if response is None
            else safe_http.Response(200, {}, json.dumps(response).encode())
        )

    def changes(self) -> list[tuple[str, str, Any]]:
        """Return the recorded requests other than GET."""
        return [request for request in self.requests if request[0] != "GET"]


def exchange(name: str, type: str = "direct", **fields: Any) -> dict[str, Any]:
    """Return an exchange as the API lists it."""
    defaults = {"vhost": "/", "durable": True, "auto_delete": False, "internal": False, "arguments": {}}
    return {**defaults, "name": name, "type": type, **fields}


def queue(name: str, type: str = "quorum", **fields: Any) -> dict[str, Any]:
    """Return a queue as the API lists it without statistics."""
    return {"vhost": "/", "name": name, "type": type, "durable": True, "arguments": {}, **fields}


def binding(source: str, to: str, key: str = "", kind: str = "queue", **fields: Any) -> dict[str, Any]:
    """Return a binding as the API lists it."""
    defaults = {"vhost": "/", "destination_type": kind, "arguments": {}, "properties_key": key or "~"}
    return {**defaults, "source": source, "destination": to, "routing_key": key, **fields}


def policy(name: str, pattern: str, priority: int = 0, **definition: Any) -> dict[str, Any]:
    """Return a policy as the API lists it. Underscores in definition keys become hyphens."""
    policy_keys = {key.replace("_", "-"): value for key, value in definition.items()}
    defaults = {"vhost": "/", "apply-to": "all"}
    return {**defaults, "name": name, "pattern": pattern, "priority": priority, "definition": policy_keys}


def vhost(**lists: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the responses that list the resources of virtual host ``/``."""
    responses = {f"{name.replace('_', '-')}/%2F": rows for name, rows in lists.items()}
    empty = ("exchanges", "queues", "bindings", "policies", "operator-policies")
    return {**{f"{name}/%2F": [] for name in empty}, **responses}
