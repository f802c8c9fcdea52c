"""Users who have logged in through the HTTP backend, or through two different backends.

See docs/design/protocols.md#authentication-backends.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, Protocol

from brokers.embedded.engine.core.metadata.topology import User


class Check(NamedTuple):
    """A permission that the HTTP backend decides. ``resource`` is vhost, queue, exchange or topic."""

    vhost: str
    resource: str = "vhost"
    name: str = ""
    permission: str = ""
    routing_key: str = ""


class RemotePermissions(Protocol):
    """The HTTP backend's decisions for one login."""

    has_failed: bool
    """True once the backend has not answered. ``allows`` reports that as a refusal."""

    def allows(self, check: Check) -> bool:
        """Return the backend's recent decision. Raise ``AuthorizationPending`` if there is none."""

    def forget(self) -> None:
        """Discard the decisions, unless an operation is waiting for one."""


@dataclass(slots=True)
class Account:
    """A login that is neither a plain internal user nor a plain token. Its name alone grants nothing."""

    user: str
    backend: str
    """The item of ``MQ_AUTH_BACKENDS`` that accepted the login."""
    external_tags: tuple[str, ...]
    internal: User | None
    """The internal user at the time of the login, if the internal backend took part in it."""
    remote: RemotePermissions | None = None
    """None if the permissions of the internal user apply."""

    @property
    def tags(self) -> tuple[str, ...]:
        return tuple(dict.fromkeys((*self.external_tags, *(self.internal.tags if self.internal else ()))))
