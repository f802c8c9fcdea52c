"""All role transitions of a site, which return the fields to change. See docs/design/recovery.md#standby-site.

Invariants, which tests/sim/site_model.py checks exhaustively:

- A switchover never leaves two active sites. The primary stops first, and resumes only after the standby has
  committed that it declines. The standby takes over only if it has not declined.
- The primary's ``lease_s`` is at most the standby's. It shrinks on the primary first, and grows on the standby
  first. Only ``continue_alone`` and the forced promotion of a stopped site break this rule.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Final

from brokers.embedded.engine.core.lease import DRIFT_FACTOR
from brokers.embedded.engine.core.metadata.site import Site, SiteRole

Changes = dict[str, object]

SOURCE_ROLES: Final = ("primary", "draining", "demoted")
"""The roles in which a site has the current data of its epoch."""
_FENCED: Final[Changes] = {"role": "fenced", "switchover": "", "lease_s": None, "synced_at": 0}


class TransitionRefused(Exception):
    """A command is not allowed in the site's current state."""


@dataclass(frozen=True, slots=True)
class SiteReport:
    """The part of a ``Site`` that the two sites exchange."""

    cluster: str
    name: str
    format: int
    time: int
    """The cluster time in Unix milliseconds."""
    addresses: tuple[str, ...]
    role: SiteRole
    epoch: int
    max_lag_s: float | None
    lease_s: float | None
    switchover: str
    declined_switchover: str
    limit_version: int = 0
    supported_format: int = 0
    """The newest format that all nodes of the site support. It is at least ``format``, which they use."""


def describe(
    site: Site,
    cluster: str,
    name: str,
    format_: int,
    time: int,
    addresses: tuple[str, ...],
    supported_format: int = 0,
) -> SiteReport:
    state = site.role, site.epoch, site.max_lag_s, site.lease_s, site.switchover, site.declined_switchover
    return SiteReport(cluster, name, format_, time, addresses, *state, site.limit_version, supported_format)


def limit_format(site: Site, other: SiteReport | None, supported: int) -> int:
    """Return how far ``site``, whose nodes support the format ``supported``, may raise its format.

    A standby stores the primary's entries, so it raises its format first. It waits until the primary supports that
    format, because a switchover reverses the roles.
    """
    if not site.key or site.is_detached or site.is_rehearsal:
        return supported
    if other is None:
        return 0
    return min(supported, other.format if site.role in SOURCE_ROLES else other.supported_format)


def require_format(format_: int, follower: SiteReport, action: str) -> None:
    """Raise ``TransitionRefused`` if ``follower`` could not replicate a site that uses ``format_``."""
    if follower.supported_format < format_:
        raise TransitionRefused(
            f"cannot {action}: site {follower.name!r} supports cluster format {follower.supported_format}, but "
            f"would have to replicate format {format_}; upgrade all of its nodes"
        )


def require_role(site: Site, *roles: str, action: str) -> None:
    if site.role not in roles:
        raise TransitionRefused(
            f"cannot {action}: this site is {site.role}, and must be {' or '.join(roles)}"
        )


# -- reports ------------------------------------------------------------------------------------------


def react(
    site: Site, cluster: str, other: SiteReport, *, is_current: bool = False, is_acknowledged: bool = False
) -> Changes:
    """Return the fields of ``site``, the record of ``cluster``, that must change after the report ``other``.

    The report ``is_current`` if this site asked for it after its own last change. Any other may be older than the
    limit that this site has acknowledged. ``is_acknowledged`` is true if a standby has just acknowledged a round.
    """
    changes: Changes = {"other_name": other.name, "other_addresses": other.addresses, "is_detached": False}
    # Two primaries share an epoch only after a rollback. Both apply the same rule, so exactly one yields.
    loses_tie = other.epoch == site.epoch and site.role == other.role == "primary" and cluster < other.cluster
    if other.epoch > site.epoch or loses_tie:
        changes["epoch"] = other.epoch
        if site.role == "standby" or (site.role == "demoted" and other.switchover == site.switchover):
            changes |= {"role": "standby", "switchover": "", **_adopt_lag_limit(other)}
        else:
            changes |= _FENCED
    elif other.epoch == site.epoch:
        if site.role == "demoted" and other.declined_switchover == site.switchover:
            changes |= cancel_switchover(site)
        elif site.role == "standby" and other.role in SOURCE_ROLES and is_current:
            changes |= _adopt_lag_limit(other)
        elif site.role == "primary" and other.role == "standby":
            changes["is_alone"] = False
            is_known = (other.limit_version, other.max_lag_s) == (site.limit_version, site.max_lag_s)
            # The first sync must not block clients.
            if is_known and (site.is_lag_enforced or is_acknowledged):
                changes["lease_s"] = site.max_lag_s
    return _differences(site, changes)


def _adopt_lag_limit(primary: SiteReport) -> Changes:
    """Make the standby assume the longest lag limit that the primary uses or may start to use."""
    lease_s = max(primary.lease_s or inf, primary.max_lag_s or inf)
    return {
        "max_lag_s": primary.max_lag_s,
        "limit_version": primary.limit_version,
        "lease_s": lease_s if lease_s < inf and primary.role in SOURCE_ROLES else None,
    }


def react_to_revocation(site: Site, epoch: int) -> Changes:
    """React to the proof that the other site revoked this site's key while it was the primary of ``epoch``."""
    changes: Changes = {"is_detached": True}
    if site.role == "standby":
        changes["lease_s"] = None
    elif site.epoch <= epoch:
        changes |= {**_FENCED, "epoch": epoch}
    return _differences(site, changes)


def _differences(site: Site, changes: Changes) -> Changes:
    return {name: value for name, value in changes.items() if getattr(site, name) != value}


# -- the lag limit ------------------------------------------------------------------------------------


def is_lease_expired(site: Site, age_s: float) -> bool:
    """Return whether a primary must stop, ``age_s`` after the last poll that the standby has acknowledged."""
    return site.lease_s is not None and site.is_writable and age_s >= site.lease_s


def promotion_wait_s(site: Site, age_s: float, other: SiteReport | None) -> float | None:
    """Return the time until the primary has stopped, ``age_s`` after the last acknowledgement, or None if never."""
    if site.role == "promoting" and other is not None and (other.role, other.epoch) == ("fenced", site.epoch):
        return 0.0
    if site.role not in ("standby", "promoting") or site.lease_s is None:
        return None
    return max(0.0, site.lease_s * DRIFT_FACTOR - age_s)


def set_max_lag(site: Site, max_lag_s: float | None) -> Changes:
    """Request a limit. A stricter one applies at once, and a weaker one when the standby has acknowledged it."""
    require_role(site, "primary", action="change the lag limit")
    if not site.key:
        raise TransitionRefused("cannot change the lag limit: the cluster has no standby")
    if max_lag_s == site.max_lag_s:
        return {}
    lease_s = None if site.lease_s is None else min(site.lease_s, max_lag_s or inf)
    return {"max_lag_s": max_lag_s, "lease_s": lease_s, "limit_version": site.limit_version + 1}


def continue_alone(site: Site) -> Changes:
    """Let the primary serve without its standby. The lag limit applies again when the standby has caught up."""
    require_role(site, "primary", action="continue alone")
    return _differences(site, {"lease_s": None, "is_alone": True})


# -- pairing ------------------------------------------------------------------------------------------


def detach(site: Site) -> Changes:
    """Revoke the other site's key. Refused while that site may rely on the lag limit."""
    require_role(site, "primary", action="detach the other site")
    if site.is_lag_enforced:
        raise TransitionRefused(
            "the current standby relies on the lag limit, and has not acknowledged its removal; if it is lost, run "
            "'mqconsole standby continue-alone' on the primary first"
        )
    return {
        "key": "",
        "revocations": site.revoke_key(),
        "is_detached": False,
        "invitation_key": "",
        "max_lag_s": None,
        "other_name": "",
        "other_addresses": (),
    }


def accept_standby(site: Site, key: str, max_lag_s: float | None) -> Changes:
    """Pair a primary with the site that has ``key``, which replaces the current standby."""
    return detach(site) | {"epoch": max(1, site.epoch), "key": key, "max_lag_s": max_lag_s}


def follow(site: Site, key: str, primary: SiteReport) -> Changes:
    """Pair an empty cluster, or a fenced site, with ``primary``. A fenced site stays fenced until it rejoins."""
    role = "fenced" if site.role == "fenced" else "standby"
    return {"role": role, "epoch": primary.epoch, "key": key, "is_detached": False, "invitation_key": ""}


def rejoin(site: Site) -> Changes:
    require_role(site, "fenced", action="rejoin")
    return {"role": "standby"}


# -- changing roles -----------------------------------------------------------------------------------


def start_switchover(site: Site, switchover: str) -> Changes:
    require_role(site, "primary", action="switch over")
    return {"role": "draining", "switchover": switchover, "invitation_key": ""}


def cancel_switchover(site: Site) -> Changes:
    return {"role": "primary", "switchover": "", "synced_at": 0}


def demote(site: Site, now: int) -> Changes:
    return {"role": "demoted", "synced_at": now}


def has_primary_stopped(site: Site, primary: SiteReport) -> bool:
    """Return whether the primary has stopped for a switchover that this standby has not declined."""
    return primary.role == "demoted" and primary.switchover != site.declined_switchover


def decline_switchover(primary: SiteReport) -> Changes:
    return {"declined_switchover": primary.switchover}


def start_promotion(site: Site, wait_s: float | None) -> Changes:
    """Start a forced promotion, which waits ``wait_s`` so that the primary's lease expires first."""
    require_role(site, "standby", "promoting", "fenced", "demoted", action="promote")
    if wait_s is None:
        return promote(site)
    return {"role": "promoting", "epoch": next_epoch(site)} if site.role == "standby" else {}


def promote(site: Site, switchover: str = "") -> Changes:
    """Make ``site`` the primary, by force or as the last step of ``switchover``, which passes the lease on."""
    return {
        "role": "primary",
        "epoch": site.epoch if site.role == "promoting" else next_epoch(site),
        "switchover": switchover,
        "lease_s": site.lease_s if switchover else None,
        "is_alone": not switchover,
        "synced_at": 0,
        "clock_offset_ms": None,
        "is_primary_rolled_back": False,
        "invitation_key": "",
    }


def next_epoch(site: Site) -> int:
    """Return the epoch of a promotion. A demoted site skips one, which the standby may have taken already."""
    return site.epoch + (2 if site.role == "demoted" else 1)
