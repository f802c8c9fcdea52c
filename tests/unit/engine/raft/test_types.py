from __future__ import annotations

import pytest

from brokers.embedded.engine.core.raft.peers import LeadershipClaims
from brokers.embedded.engine.core.raft.types import Membership, decode_membership


def test_membership_round_trip() -> None:
    membership = Membership.of([3, 1, 2], [65535])
    assert Membership.decode(membership.encode()) == membership == Membership((1, 2, 3), (65535,))
    assert decode_membership(membership.encode(base_term=7)) == (membership, 7)


@pytest.mark.parametrize("data", [b"", b"\x01\x00", b"\x09" + bytes(4), Membership((1, 2)).encode()[:-1]])
def test_malformed_memberships_are_rejected(data: bytes) -> None:
    with pytest.raises(ValueError, match="membership"):
        Membership.decode(data)


def test_node_cannot_be_both_voter_and_learner() -> None:
    with pytest.raises(ValueError, match="node 2"):
        Membership.of([1, 2], [2])


def test_digest_is_independent_of_insertion_order() -> None:
    first = LeadershipClaims()
    second = LeadershipClaims()
    for group in range(100):
        first.add(group, group % 3)
    for group in reversed(range(100)):
        second.add(group, 9)
        second.add(group, group % 3)
    assert first.digest == second.digest != 0
    second.add(5, 6)
    assert first.digest != second.digest
    for group in range(100):
        first.discard(group)
    assert first.digest == 0
