"""The ways in which RabbitMQ's choice of a policy differs from the engine's.

RabbitMQ's own report is used where there is one. A prediction has several outcomes, because RabbitMQ picks any one
of the policies with the highest priority and matches names with PCRE, which the console can only approximate.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from brokers.adapters.compat.policies import IN_MEMORY_KEYS, UNSUPPORTED_KEYS
from brokers.adapters.compat.releases import NEWEST_TESTED_RELEASE
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.policy_matching import Definition, PolicyMatcher
from brokers.adapters.rabbitmq import responses
from brokers.domain.types import Queue
from brokers.embedded.engine.core.metadata.policies import apply_to_kinds
from brokers.text.patterns.regex import MATCH_NOTHING, compile_stored

_RELEASE_DEPENDENT_KEYS: Final[Mapping[str, frozenset[str]]] = {
    "classic": IN_MEMORY_KEYS | {"queue-leader-locator", "target-group-size"}
}
"""For each queue type, the policy keys that make only some RabbitMQ releases ignore the whole policy."""
_LOCALE_DEPENDENT_SYNTAX: Final = re.compile(r"\\[bBsSwW]|\[:|\(\?[ms]{0,2}i")
"""Syntax whose meaning for bytes outside ASCII depends on the character tables of the Erlang release."""


class RabbitMQPolicyMatcher(PolicyMatcher):
    """Predicts the policies that the RabbitMQ ``release`` applies."""

    def __init__(self, release: tuple[int, ...]) -> None:
        self.release = release

    def applies(self, policy: PolicyRow, queue: Queue) -> bool | None:
        if policy.vhost != queue.vhost or policy.apply_to not in ("all", *apply_to_kinds(queue.type)):
            return False
        uncertain_keys = frozenset[str]()
        if self.release[:2] != NEWEST_TESTED_RELEASE:
            uncertain_keys = _RELEASE_DEPENDENT_KEYS.get(queue.type, uncertain_keys)
        if (UNSUPPORTED_KEYS.get(queue.type, frozenset()) - uncertain_keys).intersection(policy.definition):
            return False
        is_match = match_pattern(policy.pattern, queue.name)
        return None if is_match and uncertain_keys.intersection(policy.definition) else is_match

    def possible_policies(
        self, queue: Queue, policies: Sequence[PolicyRow], *, operator: bool
    ) -> list[PolicyRow | None]:
        selected = self.select(queue, policies, operator=operator)
        alternatives = (
            policy
            for policy in policies
            if policy.operator == operator
            and policy is not selected
            and (selected is None or policy.priority >= selected.priority)
            and self.applies(policy, queue) is not False
        )
        return [selected, *alternatives]

    def reported_or_possible_pairs(
        self,
        queue: Queue,
        policies: Iterable[PolicyRow],
        report: responses.DeclaredQueue | None,
        planned: Sequence[PolicyRow] = (),
    ) -> list[tuple[Definition, Definition]]:
        """Return the pairs of (policy, operator policy) definitions that may apply to ``queue``.

        The definition that RabbitMQ reports is used if it is still valid; otherwise ``possible_pairs`` predicts
        them. ``report`` is the row of the existing queue with that name, read with ``disable_stats``: with
        statistics, the policy is seconds old. ``planned`` policies do not exist yet, so the report cannot reflect
        them.
        """
        planned = [policy for policy in planned if self.applies(policy, queue) is not False]
        if report and report.type == queue.type and report.policy_definition is not None and not planned:
            return [(report.policy_definition, {})]
        return self.possible_pairs(queue, [*policies, *planned])


def match_pattern(pattern: str, name: str) -> bool | None:
    regex = compile_stored(pattern)
    if regex is MATCH_NOTHING or (not name.isascii() and _LOCALE_DEPENDENT_SYNTAX.search(pattern)):
        return None
    return regex.search(name)
