"""The replicated record of a cluster's role in a pair of sites. See docs/design/recovery.md#standby-site."""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from brokers.embedded.engine.core.metadata.topology import CONSOLE_VHOST, QueueInfo

SiteRole = Literal["primary", "draining", "demoted", "standby", "promoting", "fenced"]
"""The role of a site. A cluster without a standby is a primary.

- ``draining``: a switchover has stopped the deliveries, and waits for the last acks.
- ``demoted``: a switchover has stopped the queues, and waits for the standby to take over.
- ``promoting``: a forced promotion waits until the primary's lag limit has stopped it.
- ``fenced``: a former primary that has learned of a higher epoch, and has not rejoined.
"""

ROLLBACK_VHOST: Final = "mqconsole.rollback"
"""The virtual host in which a standby retains its queues if the primary has lost some of their messages."""
LOCAL_VHOSTS: Final = frozenset({CONSOLE_VHOST, ROLLBACK_VHOST})
"""The virtual hosts that belong to one site. They are not replicated, and work in every role."""
STAGING_PREFIX: Final = "amq.staging."
"""The name prefix of *staging queues* in ``CONSOLE_VHOST``. Each replaces a standby's queue once it is complete."""
PROGRESS_FIELDS: Final = frozenset(
    {"synced_at", "clock_offset_ms", "failed_definitions", "history_mark", "is_primary_rolled_back"}
)
"""The fields of ``Site`` that the replication updates continuously. They do not change its version."""
MAX_REVOCATIONS: Final = 32


@dataclass(frozen=True, slots=True)
class Site:
    """This cluster's side of a pair of sites. Times are Unix milliseconds in cluster time."""

    version: int = 0
    """Incremented by each change of the role or the pair, which names the version that it expects."""
    role: SiteRole = "primary"
    epoch: int = 0
    key: str = ""
    """The secret with which the two sites authenticate each other. Empty if the cluster is not paired."""
    revocations: tuple[str, ...] = ()
    """The proofs (see ``revocation``) for the latest keys that this site has revoked."""
    is_detached: bool = False
    """True if the other site has revoked ``key``."""
    invitation_key: str = ""
    invitation_expires_at: int = 0
    invitation_max_lag_s: float | None = None
    own_addresses: tuple[str, ...] = ()
    """The addresses at which the other site reaches this one, if they are not those of the nodes."""
    other_name: str = ""
    other_addresses: tuple[str, ...] = ()
    max_lag_s: float | None = None
    """The lag limit that the primary's operator has requested."""
    limit_version: int = 0
    """Identifies the requested ``max_lag_s``. The standby acknowledges the request by storing the same value."""
    lease_s: float | None = None
    """The lag limit that binds this primary, or on which this standby relies."""
    is_alone: bool = False
    """True on a primary from a forced promotion or ``continue_alone`` until it hears from a standby."""
    switchover: str = ""
    """The ID of the switchover that has demoted this site, or that has promoted it."""
    declined_switchover: str = ""
    """The ID of a switchover that this standby will never complete, so that the primary may resume."""
    first_own_group: int = 0
    """The lowest Raft group of the queues that were declared after the site's last promotion."""
    synced_at: int = 0
    """On a standby, all messages that were confirmed before this time are stored. 0 before the first sync."""
    clock_offset_ms: int | None = None
    """On a standby, the primary's time minus the system time, once it is measured."""
    history_mark: int = 0
    """A number that the primary commits at the standby's request, and the standby afterward. A primary with a lower
    number than its standby has lost a part of its history, so a queue that it lacks may never have been deleted."""
    is_primary_rolled_back: bool = False
    """True on a standby that has detected a rollback of the primary, until it has compared all queues."""
    failed_definitions: tuple[str, ...] = ()
    """On a standby, the first definitions that it could not replicate, each with the reason."""
    is_rehearsal: bool = False
    """True for a temporary cluster that copies a standby once."""

    def with_changes(self, changes: Mapping[str, Any]) -> Site:
        """Return a copy with the fields in ``changes``, which are JSON values."""
        values: dict[str, Any] = {
            key: tuple(value) if isinstance(value, list) else value for key, value in changes.items()
        }
        return replace(self, **values)

    def revoke_key(self) -> tuple[str, ...]:
        """Return ``revocations`` plus the proof that the current key is revoked."""
        added = [revocation(self.key, self.epoch)] if self.key else []
        return (*self.revocations, *added)[-MAX_REVOCATIONS:]

    @property
    def is_lag_enforced(self) -> bool:
        return self.lease_s is not None

    @property
    def is_writable(self) -> bool:
        """True if the site changes its definitions and queues itself."""
        return self.role in ("primary", "draining")

    @property
    def is_replaceable(self) -> bool:
        """True if the site serves, and has a standby that may be promoted without its knowledge."""
        return bool(self.key) and self.is_writable and not self.is_alone

    def is_read_only(self, queue: QueueInfo) -> bool:
        """Return whether only the replication from the other site may change ``queue``."""
        return is_staging(queue) or not (self.is_writable or queue.vhost in LOCAL_VHOSTS)

    def refusal(self) -> str:
        """Return the text with which a site that is not the primary refuses clients and changes."""
        state = {
            "draining": "is switching over to its standby",
            "demoted": "is switching over to its standby",
            "fenced": "is a former primary",
        }.get(self.role, "is a standby")
        return f"this site {state}; connect to the active site"


def key_id(key: str) -> str:
    return hmac.digest(key.encode(), b"key id", "sha256")[:16].hex()


def revocation(key: str, epoch: int) -> str:
    """Return the proof that ``key`` was revoked in ``epoch``. It is no secret, and grants nothing."""
    return f"{key_id(key)}:{epoch}:{hmac.digest(key.encode(), b'revoked in %d' % epoch, 'sha256')[:16].hex()}"


def is_staging(queue: QueueInfo) -> bool:
    return queue.vhost == CONSOLE_VHOST and queue.name.startswith(STAGING_PREFIX)


def is_replicated(queue: QueueInfo) -> bool:
    """Return whether a primary replicates ``queue`` to its standby."""
    return queue.home is None and queue.vhost not in LOCAL_VHOSTS
