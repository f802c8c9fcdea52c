"""Moves, migrations and conversions resume from the cursors of release 1.0.0, and store what that release reads."""

from __future__ import annotations

import json
from collections.abc import Callable
from contextlib import closing
from typing import Any, Final

import pytest
from django.test import Client

from brokers.adapters.interfaces.shovels import LinkKey
from brokers.features.migration.cursor import (
    FinishResult,
    MigrationCursor,
    MigrationResult,
    PrepareCursor,
    PrepareResult,
)
from brokers.features.migration.operations.migrate import MigrateVHost
from brokers.features.moves.cursor import MoveCursor, MoveQueueResult, MoveVHostCursor, MoveVHostResult
from brokers.features.moves.direction import QueueHistory
from brokers.features.moves.operations.move import MoveQueue, MoveVHost
from brokers.features.moves.operations.to_quorum import ConversionCursor, ConversionResult, ConvertToQuorum
from brokers.framework.operations.base import Job
from brokers.framework.operations.results import StoredModel
from brokers.models import Cluster, Operation
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.migration.test_adopt import Side, embedded, plan_migration, rabbit, registered
from tests.console.moves.test_move_queue import plan, shop

__all__ = ["embedded", "rabbit", "registered", "shop"]

DESTINATION: Final = {
    "time": 900.5,
    "depth": 0,
    "bytes": None,
    "term": 3,
    "counts": {"published": 4},
    "had_consumers": False,
}
MOVE_BASELINES: Final = {"orders": {"backlog": 9, "acked": 0, "destination": DESTINATION}}
PROGRESS: Final[dict[str, object]] = {
    "left": 3,
    "max_backlog": 9,
    "activity": 6,
    "quiet_since": None,
    "blocked": [],
    "is_finished": False,
}
MOVE: Final = {
    **PROGRESS,
    "failed": {},
    "outages": {"orders": [4.0, 1000.5]},
    "baselines": MOVE_BASELINES,
    "limits": {"orders": None},
    "busy": ["orders"],
    "interrupted": [],
    "releases": {"retry": [2, 1020]},
    "rows": [["orders", 3, "receiving messages"], ["retry", None, ""]],
}
HISTORY: Final = {
    "consumed_at": {"old": 990.0},
    "polled_at": {"new": 980.0},
    "gets": {"old": 2},
    "polls_with_gets": 1,
    "release": [2, 1020],
    "inspected_at": 950.0,
    "is_timeless": True,
    "shovel": "old",
    "stopped_at": 900.0,
    "orphaned_at": 970.0,
    "outage": [4.0, 1000.5],
    "failure": "The shovel could not connect.",
    "backlog": 9,
    "baseline": {"backlog": 9, "destination": DESTINATION},
    "stream_end": 7,
}
SURVEY: Final = {"work_queues": ["a", "b"], "expiring:rabbitmq": ["brief"]}
MIGRATION: Final = {
    **PROGRESS,
    "blocked": [3, 990.0],
    "started_at": 900.0,
    "unused_since": 950.0,
    "links": "waiting",
    "bridges": {
        "/": {
            "queues": {":orders": HISTORY, ":idle": {"stopped_at": 900.0}},
            "shared": ["0123456789ab"],
            "survey": {**SURVEY, "expiring:embedded": ["copy"], "expired": ["gone"]},
        }
    },
    "queues": [{"vhost": "/", "name": "orders", "left": None, "status": "moving"}],
    "clients": [
        {"name": "", "peer": "10.0.2.5:50412", "user": "app", "protocol": "AMQP 0-9-1", "vhost": "/"}
    ],
    "unreachable": ["amq.gen-1"],
}
MIGRATED: Final = {"vhost": "/", "name": "orders", "backlog": 9, "messages": None, "failure": ""}
COUNTS: Final = {"orders": {"queue": "orders", "expected": 9, "arrived": 9, "possible_cause": ""}}
INSPECTION: Final = {
    "inspected": 9,
    "bytes": 90,
    "is_complete": True,
    "has_unread_backlog": False,
    "priorities": [0],
    "has_expiration": False,
    "alterations": [],
    "has_unconvertible": False,
}
CONVERSION: Final = {"counts": {}, "queues": [["/", "orders"]], "done": 0, "limit": None}
MOVED: Final = {"cluster": "Shop", "failed": {}, "baselines": MOVE_BASELINES, "interrupted": ["orders"]}


def stored(model: StoredModel) -> Any:
    return json.loads(json.dumps(model.as_json()))


@pytest.mark.parametrize(
    ("model", "row"),
    [
        (MoveCursor, MOVE),
        (MoveVHostCursor, {**MOVE, "queues": 2, "conflicts": [], "failed": {"mail": "It was deleted."}}),
        (MoveQueueResult, {**MOVED, "to": "orders"}),
        (MoveVHostResult, {**MOVED, "queues": 1, "left": 0, "conflicts": []}),
        (MigrationCursor, MIGRATION),
        (
            MigrationResult,
            {
                "vhosts": ["/"],
                "cluster": "Local",
                "queues": [{**MIGRATED, "baseline": {}}, {**MIGRATED, "baseline": HISTORY["baseline"]}],
                "expired": ["gone"],
                "streams": [{"vhost": "/", "name": "log", "end": 7, "is_short": False}],
                "notices": [],
            },
        ),
        (PrepareCursor, {"copied": 100}),
        (PrepareResult, {"copied": 1, "rejected": {"queue 'a'": "invalid"}, "surveys": {"/": SURVEY}}),
        (FinishResult, {"report": ["Compared 1 definition."]}),
        (ConversionCursor, CONVERSION),
        (ConversionCursor, {**CONVERSION, "counts": COUNTS, "done": 1, "contents": {"orders": INSPECTION}}),
        (ConversionResult, {"queues": 1, "seconds": 7.5, "counts": COUNTS, "limit": 100}),
    ],
)
def test_a_row_is_stored_again_as_it_was(model: type[StoredModel], row: dict[str, Any]) -> None:
    assert stored(model.load(row)) == row


def test_the_history_of_a_queue_has_no_key_that_the_release_would_reject() -> None:
    assert {name for name, field in QueueHistory.model_fields.items() if not field.exclude} == HISTORY.keys()


def test_a_cursor_before_the_first_poll_lacks_the_keys_by_which_the_release_recognizes_one() -> None:
    assert stored(MoveVHostCursor()).keys().isdisjoint({"queues", "conflicts", "rows", "left"})
    assert stored(MigrationCursor()).keys().isdisjoint({"started_at", "links", "left"})
    assert stored(MoveQueue().partial_result(MoveCursor())) == {"left": None, "interrupted": None}
    assert stored(ConvertToQuorum().partial_result(ConversionCursor())) == {}
    imported = MoveVHost().load_cursor({"queues": 2, "conflicts": [], "max_backlog": 9})
    assert stored(MoveVHost().partial_result(imported)) == {
        "queues": 2,
        "left": None,
        "failed": None,
        "conflicts": [],
        "interrupted": None,
    }


@pytest.mark.parametrize("is_paused", [False, True])
def test_a_move_resumes(row: Cluster, fake: FakeCluster, shop: FakeCluster, is_paused: bool) -> None:
    fake.put(queue("orders", messages=2, ready=2))
    shop.put(queue("orders", messages=7, ready=7))
    params = plan(row).params
    if not is_paused:
        shop.shovels().put(LinkKey("shovel", "/", f"mqconsole-move-{params.move}"), {})
    with closing(MoveQueue().steps(fake, Job(1, params, MoveQueue().load_cursor(MOVE)))) as steps:
        step = next(steps)
    assert step.done == 7
    assert len(shop.shovels().definitions) == 1
    assert stored(step.cursor).keys() == MOVE.keys()
    assert stored(step.cursor)["baselines"] == MOVE_BASELINES
    assert step.cursor.interrupted == (["orders"] if is_paused else [])


def test_a_migration_resumes(registered: Cluster, rabbit: Side, embedded: Side) -> None:
    for name in ("orders", "idle"):
        rabbit.declare(name, messages=2, ready=2)
        embedded.declare(name)
    kind = MigrateVHost()
    cursor = kind.load_cursor({**MIGRATION, "drained_at": 960.0})
    with closing(kind.steps(rabbit, Job(1, plan_migration(registered).params, cursor))) as steps:
        step = next(steps)
    assert "The shovel could not connect.: orders" in step.note
    assert "moving: idle" in step.note
    assert stored(step.cursor).keys() == MIGRATION.keys()
    assert step.cursor.bridges["/"].survey.expired == {"gone", "brief", "copy"}


@pytest.mark.parametrize(("cursor", "limit"), [({}, 0), (CONVERSION, None), ({**CONVERSION, "limit": 5}, 5)])
def test_the_rollback_of_a_conversion_restores_the_connection_limit(
    fake: FakeCluster, cursor: dict[str, Any], limit: int | None
) -> None:
    fake.administration().set_limits("/", {"max-connections": 0})
    ConvertToQuorum().rollback(fake, ConvertToQuorum().load_cursor(cursor))
    assert fake.administration().stored_limits("/").get("max-connections") == limit


@pytest.mark.parametrize("kind", [MoveVHost.name, MigrateVHost.name])
def test_an_unreadable_cursor_breaks_neither_its_page_nor_a_later_migration(
    registered: Cluster, login_as: Callable[[str], Client], kind: str
) -> None:
    params = {"vhost": "other", "vhosts": ["other"]}
    operation = Operation.objects.create(
        cluster=registered, kind=kind, state=Operation.State.PAUSED, params=params, cursor={"left": "many"}
    )
    assert login_as("admin").get(f"/clusters/old/operations/{operation.pk}/").status_code == 200
    assert not plan_migration(registered).refusal
