"""Decides from the surviving replicas of a Raft group whether it has a majority, and which replica is best."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from brokers.embedded.engine.control.api import Survivor, Survivors


def survivors_by_group(answers: Iterable[Survivors]) -> dict[int, list[Survivor]]:
    """Group the nodes' responses to ``survivors`` by Raft group."""
    groups: dict[int, list[Survivor]] = {}
    for answer in answers:
        for survivor in answer.survivors:
            groups.setdefault(survivor.group, []).append(survivor)
    return groups


def most_complete(survivors: Collection[Survivor]) -> Survivor:
    """Return the survivor with the most up-to-date log (Raft section 5.4.1).

    It has every committed entry that any of the survivors has.
    """
    return max(
        survivors,
        key=lambda survivor: (survivor.last_term, survivor.last, not survivor.damaged, -survivor.node),
    )


def has_majority(survivors: Collection[Survivor]) -> bool:
    """Return whether the group can elect a leader without intervention, and so has lost nothing."""
    if not survivors:
        return False
    voters = most_complete(survivors).voters
    return 2 * len(voting_nodes(survivors).intersection(voters)) > len(voters)


def voting_nodes(survivors: Collection[Survivor]) -> set[int]:
    """Return the nodes whose replicas would vote for the surviving replica with the most up-to-date log."""
    return {
        survivor.node
        for survivor in survivors
        if not survivor.damaged
        and (survivor.last or survivor.voters)
        and survivor.required_index <= most_complete(survivors).last
    }
