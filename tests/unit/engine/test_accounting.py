"""The shares of virtual hosts and owners in a node's resources."""

from __future__ import annotations

from functools import partial

from hypothesis import given
from hypothesis import strategies as st

from brokers.embedded.engine.core.accounting import BEFORE_LOGIN, Owner, ResourceAccount

CAPACITY = 1_000_000


def create_account(*, has_several_vhosts: bool = True) -> ResourceAccount:
    account = ResourceAccount(CAPACITY)
    account.has_several_vhosts = has_several_vhosts
    return account


def fill(owner: Owner) -> None:
    while not owner.is_over_share(100):
        owner.resize(owner.size + 100)


def create_connection(account: ResourceAccount, vhost: str, size: int) -> Owner:
    def evict(owner: Owner) -> bool:
        owner.resize(0)
        return True

    owner = account.create_owner(vhost, "connection")
    owner.evict = partial(evict, owner)
    owner.resize_and_evict(size)
    return owner


def test_one_owner_can_use_most_of_the_capacity_and_leaves_room_for_its_neighbors() -> None:
    account = create_account()
    large = account.create_owner("a", "queue")
    fill(large)
    assert 0.8 * CAPACITY < large.size < 0.9 * CAPACITY
    for vhost in "ab":
        assert not account.create_owner(vhost, "queue").is_over_share(CAPACITY // 20)


def test_many_owners_of_one_virtual_host_leave_room_for_another() -> None:
    for has_several_vhosts, min_free, max_free in ((True, 0.05, 0.07), (False, 0, 0.01)):
        account = create_account(has_several_vhosts=has_several_vhosts)
        for _ in range(50):
            fill(account.create_owner("a", "queue"))
        assert min_free * CAPACITY <= CAPACITY - account.used <= max_free * CAPACITY


def test_a_virtual_host_keeps_its_guarantee_when_another_has_exceeded_the_capacity() -> None:
    account = create_account()
    account.guaranteed = {"queue": 1000}
    account.create_owner("a", "queue").resize(2 * CAPACITY)
    small = account.create_owner("b", "queue")
    assert not small.is_over_share(1000)
    assert small.is_over_share(1001)


def test_the_largest_connection_is_evicted_when_a_smaller_one_needs_the_room() -> None:
    account = create_account()
    large = create_connection(account, "a", 600_000)
    small = create_connection(account, "a", 1000)
    growing = create_connection(account, "a", 340_000)
    assert large.size == 0
    assert small.size == 1000
    assert growing.size == 340_000
    assert account.eviction_count == 1


def test_pending_logins_get_a_third_and_are_evicted_oldest_first() -> None:
    account = create_account()
    logins = [create_connection(account, BEFORE_LOGIN, 10_000 + number) for number in range(100)]
    assert account.used <= CAPACITY / 3
    sizes = [owner.size for owner in logins]
    assert sizes == sorted(sizes)
    assert sizes[-20]


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, CAPACITY), st.booleans())))
def test_the_totals_follow_any_sequence_of_changes(changes: list[tuple[int, int, bool]]) -> None:
    account = create_account()
    owners = [create_connection(account, vhost, 0) for vhost in "aabb"]
    for index, size, is_reservation in changes:
        (owners[index].reserve_message if is_reservation and size else owners[index].resize_and_evict)(size)
        assert account.used == sum(owner.size for owner in owners)
    for owner in owners:
        owner.resize(0)
        assert owner.reserved_size == 0
        assert owner not in owner.group.owners
    assert [usage.size for usage in account.vhosts.values()] == [0, 0]


def test_the_guarantees_of_a_full_virtual_host_do_not_restrict_another() -> None:
    account = ResourceAccount(1700)
    account.has_several_vhosts = True
    account.guaranteed = {"topology": 300, "queue": 10}
    small = account.create_owner("small", "queue")
    small.resize(100)
    account.create_owner("full", "queue").resize(1400)
    account.get_shared_owner("full", "topology").resize(300)
    account.find_largest()
    assert not small.is_over_share()
    assert account.get_usage("full").room < 0


def test_full_queues_leave_room_for_a_consumer_to_connect() -> None:
    account = ResourceAccount(1000)
    account.guaranteed = {"connections": 100}
    connections = account.get_shared_owner("/", "connections")
    connections.resize(200)
    account.create_owner("/", "queue").resize(795)
    assert not connections.is_over_share(1)
    assert connections.is_over_share(100)
