"""Records who uses a node's memory, disk space and sockets, and how much more each owner may use.

A virtual host may use a multiple of the capacity that is still free, and an owner a multiple of the room that its
virtual host has left. These are the dynamic thresholds of Choudhury and Hahne, "Dynamic Queue Length Thresholds for
Shared-Memory Packet Switches" (1998). The largest owner reaches its share first, some room always remains for
smaller ones, and a single owner can use most of the capacity. No check depends on the number of owners.

See docs/design/scheduling.md#shares.
"""

from __future__ import annotations

from collections.abc import Callable
from sys import getsizeof
from typing import Final, Literal

OwnerKind = Literal["connection", "link", "queue", "publishes", "deliveries", "topology", "connections"]
"""The types of resource owner. The last four exist once per virtual host."""

BUFFER_KINDS: Final[tuple[OwnerKind, ...]] = ("connection", "link")
"""The owners whose memory the node can free by closing them. They count as one kind."""
VHOST_FACTOR: Final = 16
"""A virtual host may use this multiple of the free capacity: 94% of the total if the others are idle."""
LARGE_TO_SMALL_VHOST_RATIO: Final = 6
"""A virtual host this many times smaller than the largest is not limited by the largest one's excess."""
OWNER_FACTOR: Final = 8
"""An owner is over its share if it is this many times as large as its virtual host's remaining room."""
EVICTION_FACTOR: Final = 32
"""A connection or link is closed if it is this many times as large as its virtual host's remaining room."""
DELIVERY_COPIES: Final = 3
"""A large delivery waits until its virtual host has memory for this many copies of it."""
MIN_WAITING_BYTES: Final = 2 << 20
"""Deliveries do not wait while their virtual host has less unread output and fewer pending bytes than this."""
UNLIMITED: Final = 1 << 60
NO_DELIVERIES: Final = -1
"""The value of ``max_delivery_bytes`` at which small deliveries wait too. Release 0.9.0 treats it like 0."""
RESERVATION_TTL_CHECKS: Final = 10
"""The number of periodic checks after which a memory reservation expires (about five seconds)."""
BEFORE_LOGIN: Final = ""
"""Stands for the virtual host of the clients that have not opened one."""


class ResourceAccount:
    """The use of one resource of a node, by virtual host and owner. Sizes are in bytes, or in sockets."""

    def __init__(self, capacity: int = 1 << 40) -> None:
        self.capacity = capacity
        self.guaranteed: dict[OwnerKind, int] = {}
        """The total of each kind of owner that any virtual host may use, even beyond the capacity."""
        self.has_several_vhosts = False
        """A single virtual host need not leave room for others."""
        self.used = 0
        self.largest: VhostUsage | None = None
        self.excess = 0
        """The amount by which the largest virtual host exceeds its share. Much smaller ones ignore it."""
        self.eviction_count = 0
        self.vhosts: dict[str, VhostUsage] = {}

    def get_usage(self, vhost: str) -> VhostUsage:
        usage = self.vhosts.get(vhost)
        if usage is None:
            usage = self.vhosts[vhost] = VhostUsage(self, vhost)
        return usage

    def find_largest(self) -> None:
        """Update ``largest`` and ``excess``. Call this periodically."""
        self.largest = largest = max(self.vhosts.values(), key=_get_size, default=None)
        self.excess = 0
        if largest is not None:
            self.excess = max(0, -largest.room)

    def create_owner(self, vhost: str, kind: OwnerKind, name: str = "") -> Owner:
        """Return a new ``Owner`` of size 0. Call ``resize(0)`` to release it."""
        return Owner(self.get_usage(vhost), kind, name)

    def get_shared_owner(self, vhost: str, kind: OwnerKind) -> Owner:
        """Return the owner of a kind that exists once per virtual host."""
        usage = self.get_usage(vhost)
        if kind not in usage.shared_owners:
            usage.shared_owners[kind] = Owner(usage, kind, "")
        return usage.shared_owners[kind]


class VhostUsage:
    """One virtual host's part of an account."""

    def __init__(self, account: ResourceAccount, name: str) -> None:
        self.account = account
        self.name = name
        self.size = 0
        self.consumer_count = 0
        self.output_size = 0
        """The part of ``size`` that clients are expected to read. Only this part is freed by waiting."""
        self.pending_delivery_bytes = 0
        """The deliveries that have reached this node, but not yet their connections."""
        self.shared_owners: dict[OwnerKind, Owner] = {}
        self._groups: dict[OwnerKind, OwnerGroup] = {}

    @property
    def room(self) -> int:
        """The size that the virtual host can add before it reaches its share. It is negative beyond that."""
        account = self.account
        free = account.capacity - account.used
        if (
            account.excess
            and (largest := account.largest) is not None
            and LARGE_TO_SMALL_VHOST_RATIO * self.size < largest.size
        ):
            free += account.excess
        if self.name == BEFORE_LOGIN:
            return free // 2 - self.size  # Any host can connect, so these clients get a third at most.
        if not account.has_several_vhosts:
            return free
        return (VHOST_FACTOR * free - self.size) // (VHOST_FACTOR + 1)

    @property
    def has_too_many_pending_deliveries(self) -> bool:
        size = self.pending_delivery_bytes
        return size > MIN_WAITING_BYTES and size > self.room // DELIVERY_COPIES

    @property
    def max_delivery_bytes(self) -> int:
        """The size above which a delivery waits until the earlier ones are written, or ``NO_DELIVERIES``."""
        if self.has_too_many_pending_deliveries:
            return NO_DELIVERIES
        # Unread output leaves as much room as it takes, so that consumers are not evicted during their tasks.
        limit = max(0, (self.room - self.output_size) // DELIVERY_COPIES)
        allowance = max(MIN_WAITING_BYTES, self.account.guaranteed.get("connection", 0) // 2)
        return limit if self.output_size > max(limit, allowance) else UNLIMITED

    def get_group(self, kind: OwnerKind) -> OwnerGroup:
        group_kind: OwnerKind = "connection" if kind in BUFFER_KINDS else kind
        if group_kind not in self._groups:
            self._groups[group_kind] = OwnerGroup(group_kind)
        return self._groups[group_kind]

    def count_owners(self) -> int:
        return sum([len(group.owners) for group in self._groups.values()])

    def list_owners(self) -> list[Owner]:
        return [owner for group in self._groups.values() for owner in group.owners]

    def check(self) -> None:
        """Expire the reservations of slow or abandoned messages, and ``evict``. Call this periodically."""
        reservations = self.get_group("connection").reservations
        for owner in list(reservations):
            reservations[owner] -= 1
            if not reservations[owner]:
                owner.end_reservation()
        self.evict()

    def evict(self) -> None:
        """Close the largest connections and links while they are far over their share.

        Call this only where any connection may be closed. Clients that have not logged in are all small, and are
        closed oldest first.
        """
        group = self.get_group("connection")
        account = self.account
        if not group.is_over_share(self, group.size, EVICTION_FACTOR, 0):
            return
        owners = list(group.owners)
        if self.name != BEFORE_LOGIN:
            owners.sort(key=_get_unreserved_size, reverse=True)
        margin = 0
        for owner in owners:
            if not owner.is_over_share(margin, EVICTION_FACTOR):
                return
            size = owner.size
            if owner.evict():
                account.eviction_count += 1
            elif owner.size >= size:
                return  # It may keep its deliveries while the total is small. Others must not pay for that.
            # Freeing more than is needed spreads the cost of the search over many evictions.
            margin = min(group.size // 16, account.capacity // 256)


class OwnerGroup:
    """The owners of one kind in a virtual host, except those of size 0."""

    def __init__(self, kind: OwnerKind) -> None:
        self.kind = kind
        self.size = 0
        self.owners: dict[Owner, None] = {}
        self.reserved_size = 0
        self.reservations: dict[Owner, int] = {}
        """The number of periodic checks after which each reservation expires."""

    def is_over_share(self, usage: VhostUsage, size: int, factor: int, added: int) -> bool:
        """Return whether a member of ``size`` would exceed its share if it grew by ``added``."""
        guaranteed = usage.account.guaranteed.get(self.kind, 0)
        room = usage.room
        if self.size - self.reserved_size + added <= guaranteed:
            return False
        if self.kind in ("connections", "topology"):
            # Full queues must not lock out the consumers that would drain them.
            room += min(guaranteed, usage.get_group("queue").size)
        return size + added > factor * (room - added)


class Owner:
    """A user of a resource: a connection, link or queue, or something that a virtual host has once.

    The holder of the resource reports its current total with ``resize``, so a missed call cannot leak.
    """

    def __init__(self, usage: VhostUsage, kind: OwnerKind, name: str) -> None:
        self.usage = usage
        self.group = usage.get_group(kind)
        self.kind = kind
        self.name = name
        self.id: int | str = ""
        """The ID of the connection, or the Raft group of the queue."""
        self.size = 0
        self.reserved_size = 0
        self.output_size = 0
        self.evict: Callable[[], bool] = _cannot_evict
        """Closes the connection or link, and updates its size. Returns False if it has shrunk, or is spared."""

    def resize(self, size: int) -> None:
        delta = size - self.size
        if not delta:
            return
        if not size:
            del self.group.owners[self]
        elif not self.size:
            self.group.owners[self] = None
        if size < self.reserved_size:
            self.end_reservation()
        if size < self.output_size:
            self.set_output_size(size)
        self.size = size
        self.group.size += delta
        self.usage.size += delta
        self.usage.account.used += delta

    def set_output_size(self, size: int) -> None:
        """Record how much of the owner's size its client is expected to read."""
        size = min(size, self.size)
        self.usage.output_size += size - self.output_size
        self.output_size = size

    def resize_and_evict(self, size: int) -> None:
        """Resize a connection or link, and close the largest ones if it has grown too far. See ``evict``."""
        has_grown = size > self.size
        self.resize(size)
        if has_grown and self.is_over_share(0, EVICTION_FACTOR):
            self.usage.evict()

    def is_over_share(self, added: int = 0, factor: int = OWNER_FACTOR) -> bool:
        """Return whether the owner would exceed its share if it grew by ``added``."""
        return self.group.is_over_share(self.usage, self.size - self.reserved_size, factor, added)

    def reserve_message(self, size: int) -> bool:
        """Charge a large message before it is read, and return True, unless it has to wait for memory.

        The room must also suffice for the message's later copies, but a virtual host may always receive one
        message. The reservation does not count toward an eviction until ``end_reservation``, or until it expires.
        """
        self.end_reservation()
        usage = self.usage
        group = self.group
        if group.reservations and usage.room - size < min(OWNER_FACTOR * size, usage.account.capacity // 3):
            return False
        self.resize(self.size + size)
        self.reserved_size = size
        group.reserved_size += size
        group.reservations[self] = RESERVATION_TTL_CHECKS
        return True

    def end_reservation(self) -> None:
        if self.reserved_size:
            self.group.reserved_size -= self.reserved_size
            self.reserved_size = 0
            del self.group.reservations[self]

    def describe_excess(self) -> str:
        return f"uses {self.size} bytes, which is more than its share of this node's memory"


def measure_table(table: object) -> int:
    """Return the memory of a decoded field table, which can be 30 times its encoded size."""
    size = 0
    pending = [table]
    while pending:
        value = pending.pop()
        size += getsizeof(value)
        if isinstance(value, dict):
            pending += [*value, *value.values()]
        elif isinstance(value, list | tuple):
            pending += value
    return size


def _get_size(usage: VhostUsage) -> int:
    return usage.size


def _get_unreserved_size(owner: Owner) -> int:
    return owner.size - owner.reserved_size


def _cannot_evict() -> bool:
    return False
