"""The overview and the queue list show which queues need attention."""

from __future__ import annotations

import re
from datetime import timedelta

import pytest
from django.test import Client
from django.utils import timezone

from brokers.adapters.interfaces.dead_letters import DeadLetterQueue
from brokers.domain.types import ClusterUpdate
from brokers.features.queues.views.lag import steady_growth_rate
from brokers.framework.live.conditions import DeadLetters
from brokers.framework.live.page import Page
from brokers.framework.live.state import State
from brokers.models import Cluster
from brokers.text.ages import round_age
from brokers.text.formatting import age
from monitoring.models import Silence
from tests.console.alert_factories import create_alert, create_lagging_alert, get_builtin_rule
from tests.console.fakes.cluster import FakeCluster, queue

URL = "/clusters/local/"


def get_summary(client: Client) -> str:
    return client.get(URL).content.decode().split('id="health-summary"')[1].split("</section>")[0]


def list_names(client: Client, query: str = "") -> list[str]:
    return re.findall(
        r'<a class="name".*?>([^<>]+)</a>', client.get(f"{URL}queues/?{query}").content.decode()
    )


def test_problem_count_equals_listed_plus_omitted(viewer: Client, row: Cluster) -> None:
    for number in range(10):
        create_lagging_alert(row, f"queue{number}", silenced=number < 2)
    html = get_summary(viewer)
    assert "8 problems" in html
    assert html.count('class="problem"') == 5
    assert "Show 3 more" in html


def test_pending_alert_is_listed_with_its_action(viewer: Client, row: Cluster) -> None:
    create_alert(row, "queue-without-consumers", "hello", "queue", "Idle.", state="pending", fired=None)
    create_alert(row, "queue-without-leader", "orders", "queue", "Electing.", state="pending", fired=None)
    assert "Cluster is healthy" in get_summary(viewer)
    diagnosis = {"cause": "too_few_consumers", "at": 0}
    create_alert(
        row, "queue-backlog", "hello", "queue", "Late.", state="pending", fired=None, diagnosis=diagnosis
    )
    html = get_summary(viewer)
    assert all(text in html for text in ("1 problem", "Late.", "Add consumers", "/hello/consumers/"))


def test_growing_backlog_is_a_problem_without_an_alert(
    viewer: Client, row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 0
    state = State(clock=lambda: now)
    monkeypatch.setattr(Page, "state", state)
    for now in range(0, 90, 5):
        fake.put(queue("orders", ready=now, messages=now, oldest_age=now))
        state.apply(fake.snapshot())
        state.sample()
    assert re.search("orders is growing.*no consumers", get_summary(viewer))
    assert list_names(viewer)[0] == "orders"
    Silence.objects.create(
        rule=get_builtin_rule("queue-backlog"), subject="orders", ends=timezone.now() + timedelta(hours=1)
    )
    assert "No unexpected problems" in get_summary(viewer)


@pytest.mark.parametrize(
    ("depths", "is_growing"),
    [
        ((0, 5, 4, 9, 14, 13, 20, 25, 31, 30), True),
        ((0, 0, 500, 900, 900), False),
        ((0, 1, 2, 3), False),
        ((0, 10, 20, 30, 40, 50, 60, 200, 150, 100), False),
    ],
)
def test_only_steady_growth_counts(depths: tuple[int, ...], is_growing: bool) -> None:
    assert bool(steady_growth_rate(depths)) == is_growing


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
