"""Slow down password guessing per source address.

Failures count only against the source that caused them, so an attacker cannot lock a user out by name. Within
a source they are counted per user, because one misconfigured application must not block the others behind the
same NAT. A successful login never resets a count: an attacker could otherwise hide behind the logins of any
valid account.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from ipaddress import IPv6Address, IPv6Network, ip_address

FAILURES_BEFORE_DELAY = 5
FIRST_DELAY_S = 0.25
"""The delay after ``FAILURES_BEFORE_DELAY``. Each further failure doubles it."""
MAX_DELAY_S = 4.0
MAX_WAIT_S = 8.0
"""An attempt that would wait longer is refused. The handshake times out after 10 s."""
FAILURE_TTL_S = 300.0
MAX_USERS_PER_SOURCE = 3
"""Further user names from the same address share one failure count, which limits guessing across many accounts."""
MAX_KEYS = 10_000
"""The maximum number of tracked source addresses, and of known (user, address) pairs.

The least recently used entry is evicted first.
"""
MAX_NAME_CHARS = 255


def source_key(host: str) -> str:
    """Return a client's throttling key: its IPv4 address, or the /64 that a single IPv6 host usually owns."""
    if ":" not in host:
        return host
    address = ip_address(host.partition("%")[0])
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(IPv6Network((int(address), 64), strict=False))


@dataclass(slots=True)
class _Failures:
    count: int = 0
    free_at: float = 0.0
    """The earliest time at which the next login attempt may be answered."""

    def has_expired(self, now: float) -> bool:
        return now - self.free_at > FAILURE_TTL_S


class LoginThrottle:
    """Per-source login delays. ``source`` is a result of ``source_key``, and ``now`` is in monotonic seconds."""

    def __init__(self) -> None:
        self._sources: OrderedDict[str, dict[str | None, _Failures]] = OrderedDict()
        """Failures by source and user. The key None counts the users beyond ``MAX_USERS_PER_SOURCE``."""
        self._known_users: OrderedDict[tuple[str, str], _Failures] = OrderedDict()
        """Users who have logged in from a source have their own failure count there."""

    def delay(self, user: str, source: str, now: float) -> float | None:
        """Return the seconds to delay the response, or None to reject the attempt.

        This is read-only, so another thread may call it.
        """
        user = user[:MAX_NAME_CHARS]
        by_user = self._sources.get(source, {})
        failures = self._known_users.get((user, source)) or by_user.get(user) or by_user.get(None)
        wait = 0.0 if failures is None else max(0.0, failures.free_at - now)
        return wait if wait <= MAX_WAIT_S else None

    def record(self, user: str, source: str, now: float, *, is_correct: bool) -> float | None:
        """Record a password check, and return the ``delay`` that applied before it.

        The result does not depend on ``is_correct``, so response timing does not reveal a correct guess
        early.
        """
        wait = self.delay(user, source, now)
        if wait is None:
            return None
        user = user[:MAX_NAME_CHARS]
        if is_correct:
            self._add_known_user(user, source)
            return wait
        failures = self._known_users.get((user, source)) or self._get_failures(user, source, now)
        failures.count = 1 if failures.has_expired(now) else failures.count + 1
        excess = failures.count - FAILURES_BEFORE_DELAY
        penalty = 0.0 if excess < 0 else min(MAX_DELAY_S, FIRST_DELAY_S * 2.0 ** min(excess, 16))
        failures.free_at = now + wait + penalty
        return wait

    def _add_known_user(self, user: str, source: str) -> None:
        key = user, source
        if key not in self._known_users:
            by_user = self._sources.get(source, {})
            self._known_users[key] = by_user.pop(user, _Failures())
        self._known_users.move_to_end(key)
        if len(self._known_users) > MAX_KEYS:
            self._known_users.popitem(last=False)

    def _get_failures(self, user: str, source: str, now: float) -> _Failures:
        previous = self._sources.pop(source, {})
        by_user = {name: failures for name, failures in previous.items() if not failures.has_expired(now)}
        self._sources[source] = by_user
        if len(self._sources) > MAX_KEYS:
            self._sources.popitem(last=False)
        has_room = None not in by_user and len(by_user) < MAX_USERS_PER_SOURCE
        return by_user.setdefault(user if user in by_user or has_room else None, _Failures())
