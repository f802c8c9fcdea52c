"""Maps paths to handlers.

Web frameworks decode a path before they match it, which makes the virtual host ``%2F`` indistinguishable from a
separator. This router splits the path first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Literal
from urllib.parse import unquote

from brokers.embedded.http_api.messages import Response

Tag = Literal["anonymous", "management", "policymaker", "monitoring", "administrator"]
"""The user tag that a route requires. ``anonymous`` routes need no credentials, and get no ``Request``.
An anonymous health check gets the ``Gateway``."""
VHostAccess = Literal["permitted", "monitored", "any"]
"""Access to the ``{vhost}`` of a path: administrators and users with a permission entry for it; also users
with the monitoring tag; or every user with the route's tag."""
Body = Literal["none", "item", "large"]
"""The request body: it is not read; it has at most ``MAX_ITEM_BYTES``; or it has the configured maximum size."""

Handler = Callable[..., Response]
"""Takes the ``Request``, and the path's variables as keyword arguments."""


@dataclass(frozen=True, slots=True)
class Route:
    method: str
    segments: tuple[str, ...]
    tag: Tag
    vhost_access: VHostAccess
    handler: Handler
    body: Body
    fetches_messages: bool

    @property
    def is_health_check(self) -> bool:
        return self.segments[0] in ("health", "healthchecks")

    def match(self, segments: Sequence[str]) -> dict[str, str] | None:
        """Return the path's variables, or None if the path does not match."""
        if len(segments) != len(self.segments):
            return None
        variables = {}
        for pattern, segment in zip(self.segments, segments, strict=True):
            if pattern.startswith("{"):
                variables[pattern[1:-1]] = segment
            elif pattern != segment:
                return None
        return variables


class Routes:
    """The routes of one resource module. Paths are relative to ``/api/``, as in ``queues/{vhost}/{name}``."""

    def __init__(self) -> None:
        self._routes: list[Route] = []

    def __iter__(self) -> Iterator[Route]:
        return iter(self._routes)

    def add[H: Handler](
        self,
        method: str,
        path: str,
        tag: Tag = "management",
        vhost_access: VHostAccess = "permitted",
        *,
        body: Body | None = None,
        fetches_messages: bool = False,
    ) -> Callable[[H], H]:
        """Return a decorator that registers a handler for users with ``tag``. PUT and POST imply a body."""
        body = body or ("item" if method in ("PUT", "POST") else "none")

        def register(handler: H) -> H:
            self._routes.append(
                Route(method, tuple(path.split("/")), tag, vhost_access, handler, body, fetches_messages)
            )
            return handler

        return register


def split_path(path: str) -> list[str]:
    """Return the decoded segments of ``path``. One trailing slash is ignored, as in RabbitMQ."""
    return [unquote(segment) for segment in path.removeprefix("/").removesuffix("/").split("/")]


def find_routes(routes: Iterable[Route], segments: Sequence[str]) -> dict[str, tuple[Route, dict[str, str]]]:
    """Return the matching route and its variables for each method. Literal segments win over variables."""
    matches = [(route, variables) for route in routes if (variables := route.match(segments)) is not None]
    matches.sort(key=lambda match: len(match[1]), reverse=True)
    return {route.method: (route, variables) for route, variables in matches}
