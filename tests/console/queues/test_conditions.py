"""The overview and the queue list show which queues need attention."""

from __future__ import annotations

import math
import re
from typing import Any

import pytest
from django.test import Client

from brokers.adapters.interfaces.dead_letters import DeadLetterQueue
from brokers.domain.types import ClusterUpdate
from brokers.embedded.engine.control.rows import Evidence
from brokers.features.queues.views.lag import Lag
from brokers.framework.live.conditions import DeadLetters
from brokers.framework.live.state import State
from brokers.models import Cluster
from brokers.text.ages import round_age
from brokers.text.formatting import age
from tests.console.alert_factories import create_alert, create_lagging_alert
from tests.console.fakes.cluster import FakeCluster, queue

URL = "/clusters/local/"


def get_summary(client: Client) -> str:
    return client.get(URL).content.decode().split('id="health-summary"')[1].split("</section>")[0]


def list_names(client: Client, query: str = "") -> list[str]:
    return re.findall(
        r'<a class="name".*?>([^<>]+)</a>', client.get(f"{URL}queues/?{query}").content.decode()
    )


def test_problem_count_equals_listed_plus_omitted(viewer: Client, row: Cluster) -> None:
    for number in range(15):
        create_lagging_alert(row, f"queue{number}", silenced=number < 2)
    html = get_summary(viewer)
    assert "13 problems" in html
    assert html.count('class="problem-row ') == 10
    assert "Show 3 more" in html
    assert "2 other alerts" in html


def test_pending_alert_is_listed_with_its_action(viewer: Client, row: Cluster) -> None:
    create_alert(row, "pause-forgotten", "hello", "queue", "Paused.", state="pending", fired=None)
    create_alert(row, "queue-without-leader", "orders", "queue", "Electing.", state="pending", fired=None)
    assert "Cluster is healthy" in get_summary(viewer)
    diagnosis = {"cause": "too_few_consumers", "at": 0}
    alert = create_alert(
        row, "queue-backlog", "hello", "queue", "Late.", state="pending", fired=None, diagnosis=diagnosis
    )
    html = get_summary(viewer)
    assert all(text in html for text in ("1 pending problem", "Late.", "Add consumers", "/hello/consumers/"))
    alert.silenced = True
    alert.save()
    assert "No unexpected problems" in get_summary(viewer)


@pytest.mark.parametrize(
    ("fields", "drain_s"),
    [
        ({}, 5),
        ({"evidence": Evidence(overtaken_s=2)}, 5),
        ({"evidence": Evidence(overtaken_s=540)}, None),
        ({"deliver_rate": 12, "redeliver_rate": 10}, None),
        ({"evidence": Evidence(overtaken_s=540), "messages": 2000}, 1000),
    ],
)
def test_a_drain_estimate_needs_progress_of_the_oldest_message(
    fields: dict[str, Any], drain_s: float | None
) -> None:
    backlog = queue(
        "orders", **{"messages": 10, "oldest_age": 540, "publish_rate": 0, "ack_rate": 2, **fields}
    )
    assert backlog.estimate_drain_s(2) == drain_s
    assert Lag(backlog, growth=-2).drains_in == (drain_s or math.inf)


def test_worst_queues_come_first_across_pages(viewer: Client, row: Cluster, fake: FakeCluster) -> None:
    fake.put(*(queue(f"q{number:02}") for number in range(60)), queue("z", leader=None, state="no-quorum"))
    create_lagging_alert(row, "q59")
    create_lagging_alert(row, "q01", silenced=True)
    names = list_names(viewer) + list_names(viewer, "page=2")
    assert names[:3] == ["z", "q59", "q01"]
    assert sorted(names) == sorted(name for _, name in fake.queues)


def test_only_helper_queues_without_problems_are_folded(
    operator: Client, row: Cluster, fake: FakeCluster
) -> None:
    fake.put(queue("celeryev.a"), queue("celeryev.b"), queue("celeryev.c", leader=None, state="no-quorum"))
    create_lagging_alert(row, "celeryev.b")
    assert {name for _, name in fake.queues} - set(list_names(operator)) == {"celeryev.a"}
    assert all("celeryev.a" in list_names(operator, query) for query in ("q=celery", "helpers=show"))
    assert 'name="filters" value="helpers=hide"' in operator.get(f"{URL}queues/").content.decode()
    plan = operator.get(f"{URL}queues/delete/", {"all": "1", "filters": "helpers=hide"}).content.decode()
    assert "hello" in plan
    assert "celeryev" not in plan


def test_dead_letters_include_error_queues_but_not_retries() -> None:
    work = queue("work", messages=100, consumers=1, dead_letter_exchange="")
    retry = queue("wait", messages=20, message_ttl=5000, dead_letter_exchange="")
    state = State()
    state.apply(ClusterUpdate(full=True, queues=(work, retry, queue("work_error", messages=3))))
    routes = {"work": "wait", "wait": "work", "work_error": "work", "out-of-scope.dead": "work"}
    rows = [DeadLetterQueue("/", target, (source,), 1, False) for target, source in routes.items()]
    assert DeadLetters(rows, state).total.value == DeadLetters(rows, state).count_for(work).count.value == 3
    state.apply(ClusterUpdate(full=False, queues=(queue("mqconsole-failed-work", messages=4),)))
    with_tasks = DeadLetters([*rows, DeadLetterQueue("/", "mqconsole-failed-work", (), 0, True)], state)
    assert with_tasks.total.value == with_tasks.count_for(work).count.value == 7
    assert DeadLetters(None, state).total.value is None


@pytest.mark.parametrize("seconds", [0.35, 4.7, 58, 200, 1470, 5070, 100_000])
def test_held_time_reads_like_the_age_in_the_statistics(seconds: float) -> None:
    assert age(seconds) == age(round_age(seconds))
