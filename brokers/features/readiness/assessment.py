"""Computes the effect of each failure from ``Facts``. Performs no I/O.

Each scenario is applied to every node in turn, and the worst outcome is reported. Anything that
is not known to survive counts as lost. A second, optimistic pass only distinguishes "unknown" from "at risk".
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Final, Literal, NamedTuple, get_args

from brokers.adapters.fault_domains import voting_nodes
from brokers.features.readiness.facts import Copy, Evidence, Facts, Method, Place, Scenario
from brokers.text import plurals
from brokers.text.translatable import gettext as _

MAX_EVIDENCE_AGE: Final = timedelta(days=30)
MAX_CONTINUOUS_LAG_S: Final = 60.0
SURVIVED_SCENARIOS: Final = {
    "other-machine": ("disk", "machine"),
    "other-zone": ("disk", "machine", "zone"),
    "other-site": ("disk", "machine", "zone", "site"),
}
"""The failures that data survives, by its declared location."""

Verdict = Literal["protected", "needs-attention", "at-risk", "unknown"]
Fix = Literal["nodes", "replicas", "queues", "backups", "standby", "drills", "readiness"]
"""The URL name of the page that fixes a finding, or ``readiness`` if the fix is outside the console."""
Impact = Literal["current-outage", "message-loss", "downtime", "console-data", "advisory"]
"""The effect of a finding, from the most to the least severe."""


@dataclass(frozen=True, slots=True)
class Finding:
    text: str
    fix: Fix
    impact: Impact = "message-loss"


@dataclass(frozen=True, slots=True)
class Answer:
    """The worst outcome of a scenario. docs/guides/disaster-recovery.md describes the fields."""

    scenario: Scenario
    verdict: Verdict
    findings: tuple[Finding, ...]
    keeps_serving: bool | None = None
    method: Method = "none"
    loss_s: float | None = None
    unprotected_queues: int | None = None
    console_loss_s: float | None = None
    has_key: bool = False
    recovery_s: float | None = None
    evidence: Evidence | None = None


class _Group(NamedTuple):
    """The properties that decide a queue's outcome. Thousands of queues share a few of these."""

    voters: frozenset[str]
    online: frozenset[str]
    copies: tuple[Copy, ...]
    can_be_purged: bool


class _Outcome(NamedTuple):
    keeps_serving: bool
    method: Method
    loss_s: float
    """The seconds of messages that could be lost. Infinite if nothing limits the loss."""
    unprotected_queues: int


@dataclass(frozen=True, slots=True)
class _Failure:
    """The loss of the process ``node``, or of the disk, machine, zone or site of ``origin``."""

    facts: Facts
    scenario: Scenario
    node: str
    origin: Place
    is_optimistic: bool = False

    def spares(self, place: Place) -> bool:
        """Return whether data at ``place`` survives."""
        origin = self.origin
        scenario = self.scenario
        if scenario in ("process", "purge"):
            return True
        if place.declared:
            return scenario in SURVIVED_SCENARIOS[place.declared]
        if not place.machine:
            return self.is_optimistic
        if place.machine == origin.machine:
            return scenario == "disk" and bool(place.disk and origin.disk) and place.disk != origin.disk
        if scenario == "zone":
            return place.zone != origin.zone if place.zone and origin.zone else self.is_optimistic
        return scenario != "site" and (self.is_optimistic or (place.is_identified and origin.is_identified))

    def spares_key(self) -> bool:
        return self.spares(self.facts.console) or self.spares(self.facts.key_copy)

    def can_use(self, copy: Copy) -> bool:
        if not self.spares(copy.place) or (copy.problem and not self.is_optimistic):
            return False
        if copy.method == "replay":
            return self.scenario == "purge"  # The history is lost with the replicas.
        # A standby needs no key, but replicates a purge.
        return self.scenario != "purge" if copy.method == "standby" else self.spares_key()

    def console_loss_s(self) -> float | None:
        if self.spares(self.facts.database):
            return 0.0
        backup = self.facts.database_backup
        return backup.age_s if backup and self.can_use(backup) else None

    def outcome(self, groups: Counter[_Group]) -> _Outcome:
        spared = {
            name for name, place in self.facts.nodes.items() if name != self.node and self.spares(place)
        }
        outcomes = [self._group_outcome(group, count, spared) for group, count in groups.items()]
        return _worst_outcome(outcomes)._replace(
            unprotected_queues=sum(item.unprotected_queues for item in outcomes)
        )

    def _group_outcome(self, group: _Group, queue_count: int, spared: set[str]) -> _Outcome:
        survivors = len(group.online & spared)
        is_purge = self.scenario == "purge"
        has_majority = 2 * survivors > len(group.voters)
        if has_majority and not is_purge:
            return _Outcome(True, "failover", 0.0, 0)
        if self.scenario == "process":
            return _Outcome(False, "restart", 0.0, 0)
        if is_purge and not group.can_be_purged:
            return _Outcome(True, "replay", 0.0, 0)
        # A confirmed message is on a majority, but the remaining replicas need not be part of that majority.
        if copy := min(filter(self.can_use, group.copies), key=lambda copy: copy.age_s, default=None):
            return _Outcome(has_majority, copy.method, copy.age_s, 0)
        method: Method = "forced-recovery" if survivors and not is_purge else "none"
        return _Outcome(has_majority, method, math.inf, queue_count)


def assess(facts: Facts) -> list[Answer]:
    """Return an answer for each scenario."""
    online = frozenset(facts.nodes) - facts.offline_nodes
    groups = Counter(
        {_Group(frozenset(facts.nodes), online, tuple(facts.copies), False): 0}
    )  # the definitions
    for queue in facts.queues:
        if not (queue.in_memory or queue.exclusive):
            voters = frozenset(voting_nodes(queue) or (replica.node for replica in queue.replicas))
            healthy = {replica.node for replica in queue.replicas if replica.is_online_voter}
            copies = (copy for copy in facts.copies if copy.queues is None or queue.key in copy.queues)
            groups[_Group(voters, online & healthy, tuple(copies), queue.type != "stream")] += 1
    return [_assess_scenario(facts, scenario, groups) for scenario in get_args(Scenario)]


def rank_fixes(answers: Sequence[Answer]) -> list[tuple[Finding, list[Scenario]]]:
    """Return each finding once, with its scenarios. The most severe are first, then the most frequent."""
    scenarios: dict[Finding, list[Scenario]] = {}
    for answer in answers:
        for finding in answer.findings:
            scenarios.setdefault(finding, []).append(answer.scenario)
    return sorted(scenarios.items(), key=lambda item: (get_args(Impact).index(item[0].impact), -len(item[1])))


def _assess_scenario(facts: Facts, scenario: Scenario, groups: Counter[_Group]) -> Answer:
    if facts.error or not facts.nodes:
        text = _("The state of the cluster is unknown: %s") % facts.error
        return Answer(scenario, "unknown", (Finding(text, "nodes"),))
    if not facts.is_active and not (facts.is_standby and scenario == "site"):
        text = _("This site does not serve clients. Open this page on the active site.")
        return Answer(scenario, "unknown", (Finding(text, "standby"),))
    origins = [("", facts.console)] if scenario == "purge" else facts.nodes.items()
    failures = [_Failure(facts, scenario, node, place) for node, place in origins]
    worst = _worst_outcome([failure.outcome(groups) for failure in failures])
    best = _worst_outcome([replace(failure, is_optimistic=True).outcome(groups) for failure in failures])
    console = _Failure(facts, scenario, "", facts.database if facts.database.machine else facts.console)
    evidence = facts.evidence.get(worst.method)
    if worst.method == "failover" and scenario != "process" and evidence and evidence.has_passed:
        evidence = None  # Killing one process can disprove the larger scenarios, but cannot prove them.
    findings = list(_cluster_findings(facts, scenario, groups, worst, best))
    if worst.method not in ("failover", "restart"):
        findings += _copy_findings(facts, failures, worst)
    test_findings = list(_evidence_findings(facts, scenario, worst.method, evidence))
    findings += test_findings
    if not console.spares_key():
        text = _("Store a copy of the backup key on another site, and set MQ_BACKUP_KEY_LOCATION=other-site.")
        if not facts.has_backup_key:
            text = (
                _("Set MQ_BACKUP_KEY. Without it, backups need the secret key on this machine.") + " " + text
            )
        findings.append(Finding(text, "readiness"))
    if console.console_loss_s() is None:
        text = facts.database_exclusion or _("Back up the console's database to another site.")
        findings.append(Finding(text, "backups", "console-data"))
    # Where no message can be lost, a missing test is only advice. A failed test is handled below.
    needs_attention = findings != test_findings if worst.loss_s == 0 else bool(findings)
    verdict: Verdict = "needs-attention" if needs_attention else "protected"
    if best.loss_s == math.inf or (evidence and not evidence.has_passed):
        verdict = "at-risk"
    elif worst.loss_s == math.inf:
        verdict = "unknown"
    return Answer(
        scenario,
        verdict,
        tuple(findings),
        keeps_serving=worst.keeps_serving if worst.keeps_serving == best.keeps_serving else None,
        method=worst.method,
        loss_s=None if worst.loss_s == math.inf else worst.loss_s,
        unprotected_queues=worst.unprotected_queues,
        console_loss_s=console.console_loss_s(),
        has_key=console.spares_key(),
        recovery_s=evidence.seconds if evidence and evidence.has_passed else None,
        evidence=evidence,
    )


def _worst_outcome(outcomes: list[_Outcome]) -> _Outcome:
    serving, methods, losses, queue_counts = zip(*outcomes, strict=True)
    return _Outcome(all(serving), max(methods, key=get_args(Method).index), max(losses), max(queue_counts))


def _cluster_findings(
    facts: Facts, scenario: Scenario, groups: Counter[_Group], worst: _Outcome, best: _Outcome
) -> Iterator[Finding]:
    if transient := sum(
        queue.in_memory and not (queue.exclusive or queue.mqtt_role or queue.is_helper)
        for queue in facts.queues
    ):
        text = _("Transient queues lose all their messages: %s.") % plurals.queues(transient)
        yield Finding(text, "queues", "advisory")
    if worst.keeps_serving or scenario == "site":
        return
    downtime = partial(Finding, fix="nodes", impact="downtime")
    if facts.offline_nodes:
        names = ", ".join(sorted(facts.offline_nodes))
        yield Finding(_("Start the nodes that are down: %s.") % names, "nodes", "current-outage")
    if count := sum(count for group, count in groups.items() if len(group.online) < 3):
        yield downtime(_("Bring three replicas online for %s.") % plurals.queues(count), fix="replicas")
    if scenario == "zone" and not all(place.zone for place in facts.nodes.values()):
        yield downtime(_("Give each node a zone. Nodes without one are assumed to fail together."))
    elif best.keeps_serving:
        yield downtime(_("The nodes do not report their machines, and may be containers on one host."))
    elif not facts.offline_nodes:
        yield downtime(_("Spread the replicas over three machines or zones, so that a majority remains."))


def _copy_findings(facts: Facts, failures: list[_Failure], worst: _Outcome) -> Iterator[Finding]:
    names = {"standby": _("The standby"), "archive": _("The archive"), "backup": _("The latest backup")}
    for copy in facts.copies:
        if copy.method == "replay":
            if failures[0].scenario == "purge" and worst.method != "replay":
                text = _("The history of some queues does not cover their backlog. Enable or extend it.")
                yield Finding(copy.problem or text, "queues")
            continue
        if worst.method == "replay":
            continue
        name = names[copy.method]
        fix: Fix = "standby" if copy.method == "standby" else "backups"
        if not all(failure.spares(copy.place) for failure in failures):
            text = _("%(copy)s is not known to survive. Keep it on another site, and set %(variable)s.")
            variable = "MQ_STANDBY_LOCATION" if copy.method == "standby" else "MQ_BACKUPS_LOCATION"
            if not all(replace(failure, is_optimistic=True).spares(copy.place) for failure in failures):
                text = _(
                    "%(copy)s would be lost in the same failure. Move it to another site, and set %(variable)s."
                )
            yield Finding(text % {"copy": name, "variable": f"{variable}=other-site"}, "readiness")
        elif copy.problem:
            yield Finding(_("%s may be unusable: ") % name + copy.problem, fix)
        elif copy.method != "backup" and copy.age_s > MAX_CONTINUOUS_LAG_S:
            yield Finding(_("%s is more than a minute behind.") % name, fix)
        elif copy.method == "backup" and worst.unprotected_queues and failures[0].can_use(copy):
            yield Finding(_("%s does not contain all queues.") % name, fix)
    if worst.loss_s == math.inf and not any(copy.method in ("archive", "backup") for copy in facts.copies):
        yield Finding(_("Back up the whole cluster to another site, or start an archive there."), "backups")
    if worst.method == "backup" and not facts.is_backup_current:
        yield Finding(_("Backups are not scheduled or are overdue, so the possible loss grows."), "backups")
    if facts.has_history_backups:
        text = _("A backup of RabbitMQ lacks the messages that are not in a queue's history.")
        yield Finding(text, "queues")


def _evidence_findings(
    facts: Facts, scenario: Scenario, method: Method, evidence: Evidence | None
) -> Iterator[Finding]:
    tests: dict[Method, tuple[str, Fix]] = {
        "failover": (_("Run a drill that kills a node."), "drills"),
        "replay": (_("Test a replay from a queue's History tab."), "queues"),
        "standby": (_("Rehearse a promotion. The standby's console shows the result."), "standby"),
        "archive": (_("Test the archive with: mqconsole archive verify"), "backups"),
        "backup": (_("Verify a backup of the whole cluster."), "backups"),
    }
    if method not in tests:
        return
    text, fix = tests[method]
    if evidence is None and method == "failover" and scenario != "process":
        yield Finding(_("Drills stop only one process. Test this failure manually."), "nodes", "advisory")
    elif evidence is None:
        yield Finding(text, fix, "advisory")
    elif not evidence.has_passed:
        yield Finding(_("The last test failed.") + " " + text, fix)
    elif abs(facts.now - evidence.at) > MAX_EVIDENCE_AGE:
        yield Finding(
            _("The last test is over %s days old.") % MAX_EVIDENCE_AGE.days + " " + text, fix, "advisory"
        )
