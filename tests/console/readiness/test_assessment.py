"""The assessment never reports more safety than the facts show."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from brokers.domain.types import Queue, Replica
from brokers.features.readiness.assessment import Answer, assess, rank_fixes
from brokers.features.readiness.facts import Copy, Evidence, Facts, Place

NOW = datetime(2030, 1, 1, tzinfo=UTC)
OFFSITE = Place(declared="other-site")
SPREAD = {name: Place(name, "sda", f"zone-{name}", is_identified=True) for name in "abc"}
LOCAL = SPREAD["a"]
ONE_DISK = dict.fromkeys("abc", LOCAL)
ORDERS = Queue("/", "orders", replicas=tuple(Replica(name, "follower") for name in "abc"))
ARCHIVE = Copy("archive", OFFSITE, 0.6)
BACKUP = Copy("backup", OFFSITE, 600.0, frozenset({ORDERS.key}))
HISTORY = Copy("replay", Place(), 0.0, frozenset({ORDERS.key}))
PASSED = Evidence(1, NOW, True, 2.0)
SAFE = Facts(
    NOW,
    SPREAD,
    queues=[ORDERS],
    copies=[ARCHIVE],
    evidence={"failover": PASSED, "archive": PASSED},
    console=LOCAL,
    key_copy=OFFSITE,
    database=LOCAL,
    database_backup=BACKUP,
)


def answer(scenario: str, **changes: Any) -> Answer:
    return next(item for item in assess(replace(SAFE, **changes)) if item.scenario == scenario)


def test_a_drill_proves_only_the_loss_of_a_process() -> None:
    assert [(item.verdict, item.keeps_serving, item.loss_s, item.recovery_s) for item in assess(SAFE)] == [
        ("protected", True, 0, 2),
        *[("protected", True, 0, None)] * 3,
        ("protected", False, 0.6, 2),
        ("protected", True, 0.6, 2),
    ]


@pytest.mark.parametrize(
    ("place", "survived"),
    [
        (LOCAL, []),
        (replace(LOCAL, disk=""), []),
        (replace(LOCAL, disk="sdb"), ["disk"]),
        (Place(), []),
        (Place(declared="other-machine"), ["disk", "machine"]),
        (Place(declared="other-zone"), ["disk", "machine", "zone"]),
    ],
)
def test_a_copy_counts_only_where_it_survives(place: Place, survived: list[str]) -> None:
    answers = assess(replace(SAFE, nodes=ONE_DISK, copies=[replace(ARCHIVE, place=place)]))
    assert [item.scenario for item in answers if item.loss_s is not None] == ["process", *survived, "purge"]


@pytest.mark.parametrize(
    ("scenario", "changes", "verdict", "loss_s"),
    [
        ("site", {"key_copy": Place()}, "unknown", None),
        ("site", {"key_copy": Place(declared="other-machine")}, "at-risk", None),
        ("site", {"copies": [replace(ARCHIVE, problem="stalled")]}, "unknown", None),
        ("site", {"copies": [replace(ARCHIVE, problem="stalled"), BACKUP]}, "needs-attention", 600),
        ("site", {"copies": [replace(ARCHIVE, age_s=900)]}, "needs-attention", 900),
        ("site", {"copies": [replace(BACKUP, queues=frozenset())]}, "at-risk", None),
        ("site", {"copies": [], "queues": []}, "at-risk", None),
        ("site", {"copies": [Copy("standby", OFFSITE, 1)], "key_copy": Place()}, "needs-attention", 1),
        ("purge", {"copies": [Copy("standby", OFFSITE, 1)]}, "at-risk", None),
        ("purge", {"copies": [HISTORY]}, "protected", 0),
        ("purge", {"copies": [replace(HISTORY, problem="The disk is full.")]}, "unknown", None),
        ("purge", {"copies": [replace(HISTORY, queues=frozenset())]}, "at-risk", None),
        ("purge", {"copies": [replace(HISTORY, queues=frozenset()), BACKUP]}, "needs-attention", 600),
        ("purge", {"copies": [], "queues": [replace(ORDERS, type="stream")]}, "protected", 0),
        ("site", {"copies": [HISTORY]}, "at-risk", None),
        ("site", {"database_backup": None}, "needs-attention", 0.6),
        ("site", {"evidence": {"backup": PASSED}}, "needs-attention", 0.6),
        ("site", {"evidence": {"archive": replace(PASSED, at=NOW - timedelta(31))}}, "needs-attention", 0.6),
        ("machine", {"evidence": {"failover": replace(PASSED, has_passed=False)}}, "at-risk", 0),
        ("machine", {"nodes": SPREAD | {"b": LOCAL}, "copies": []}, "at-risk", None),
        ("machine", {"nodes": {name: Place(name) for name in "abc"}, "copies": []}, "unknown", None),
        ("zone", {"nodes": SPREAD | {"a": replace(LOCAL, zone="")}, "copies": []}, "unknown", None),
        ("process", {"queues": [Queue("/", "cache", "classic")]}, "needs-attention", 0),
        ("process", {"queues": [Queue("/", "celeryev.1", "classic")], "evidence": {}}, "protected", 0),
        ("process", {"offline_nodes": frozenset("c"), "evidence": {}}, "needs-attention", 0),
        ("process", {"error": "unreachable"}, "unknown", None),
        ("process", {"is_active": False}, "unknown", None),
    ],
)
def test_weaknesses(scenario: str, changes: dict[str, Any], verdict: str, loss_s: float | None) -> None:
    result = answer(scenario, **changes)
    assert result.verdict == verdict
    assert result.loss_s == loss_s
    assert result.findings


@pytest.mark.parametrize(
    "changes",
    [
        {"offline_nodes": frozenset("c")},
        {"queues": [replace(ORDERS, replicas=ORDERS.replicas[:1])]},
        {"queues": [replace(ORDERS, type="classic", on_disk=True, replicas=ORDERS.replicas[:1])]},
        {"queues": [replace(ORDERS, replicas=(*ORDERS.replicas[:2], Replica("c", "learner")))]},
        {"queues": [replace(ORDERS, replicas=(*ORDERS.replicas[:2], Replica("c", "fenced")))]},
    ],
)
def test_missing_replicas(changes: dict[str, Any]) -> None:
    process = answer("process", **changes)
    disk = answer("disk", **changes)
    assert process.keeps_serving is False
    assert process.loss_s == 0
    assert process.recovery_s is None
    assert disk.keeps_serving is False
    assert disk.method == "archive"


def test_a_node_that_is_down_is_the_first_fix() -> None:
    fixes = rank_fixes(assess(replace(SAFE, nodes=ONE_DISK, copies=[], offline_nodes=frozenset("c"))))
    assert fixes[0][0].text == "Start the nodes that are down: c."


def test_fixes_are_listed_once_and_ranked_by_impact() -> None:
    fixes = rank_fixes(
        assess(replace(SAFE, nodes=ONE_DISK, copies=[HISTORY], database_backup=None, evidence={}))
    )
    assert len({finding.text for finding, _ in fixes}) == len(fixes)
    impacts = [finding.impact for finding, _ in fixes]
    assert impacts == ["message-loss", "downtime", "console-data", "advisory", "advisory"]
    assert fixes[0][1] == ["disk", "machine", "zone", "site"]
