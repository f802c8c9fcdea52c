"""Bulk operations on all queues that match the list's filters, on every page. Large selections run in a worker."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from django.test import Client
from django.urls import reverse

from brokers.domain.errors import ClusterUnavailable, NotFound, RequestRejected
from brokers.domain.types import QueueKey
from brokers.features.queues.operations import Purge
from brokers.framework.operations import worker
from brokers.framework.operations.base import Job
from brokers.framework.operations.bulk import Action, BackgroundBulkOperation, BulkCursor, QueueActionResult
from brokers.models import Cluster, Operation
from tests.console.fakes.cluster import FakeCluster, queue

pytestmark = pytest.mark.slow

PURGE_URL = reverse("queues-purge", args=("local",))


@pytest.fixture
def client(row: Cluster, fake: FakeCluster, login_as: Callable[[str], Client]) -> Client:
    """Return an operator's client for a cluster with 260 ``jobs-*`` queues and 10 ``mail-*`` queues."""
    fake.put(*(queue(f"jobs-{n:03d}", ready=2, messages=2) for n in range(260)))
    fake.put(*(queue(f"mail-{n}", ready=1, messages=1) for n in range(10)))
    return login_as("operator")


def get_plan_context(client: Client, **fields: str) -> Any:
    return client.get(PURGE_URL, {"all": "1", **fields}).context


def test_select_all_is_offered_when_the_list_has_multiple_pages(client: Client) -> None:
    html = client.get(reverse("queues", args=("local",)), {"q": "jobs"}).content.decode()
    assert 'name="filters" value="q=jobs"' in html
    assert "Select matching queues on all pages" in html
    assert (
        "on all pages" not in client.get(reverse("queues", args=("local",)), {"q": "mail"}).content.decode()
    )


def test_small_selection_runs_immediately(client: Client, fake: FakeCluster) -> None:
    context = get_plan_context(client, filters="q=mail")
    assert context["confirm_text"] == "10 queues"
    form = {
        "all": "1",
        "filters": "q=mail",
        "fingerprint": context["fingerprint"],
        "typed": "10 queues",
        "reason": "full",
    }
    assert client.post(PURGE_URL, form).status_code == 302
    assert len(fake.topology().purged) == 10
    assert Operation.objects.get().kind == "purge"


def test_large_selection_runs_in_a_worker(client: Client, fake: FakeCluster) -> None:
    context = get_plan_context(client, filters="q=jobs")
    assert context["confirm_text"] == "260 queues"
    assert "520 ready messages (0 B) in 260 queues" in context["plan"].lines[0]
    form = {
        "all": "1",
        "filters": "q=jobs",
        "fingerprint": context["fingerprint"],
        "typed": "260 queues",
        "reason": "full",
    }
    response = client.post(PURGE_URL, form)
    operation = Operation.objects.get()
    assert response.headers["Location"] == reverse("operation", args=("local", operation.pk))
    assert not fake.topology().purged
    assert not worker.run_slice(operation.pk)
    operation.refresh_from_db()
    assert operation.kind == "purge-many"
    assert operation.state == "done"
    assert operation.finished_units == 260
    assert operation.step == "Discarded 520 messages."
    assert {name for _vhost, name in fake.topology().purged} == {f"jobs-{n:03d}" for n in range(260)}


def test_new_matching_queue_invalidates_the_plan(client: Client, fake: FakeCluster) -> None:
    context = get_plan_context(client, filters="q=mail")
    fake.put(queue("mail-late", ready=1, messages=1))
    form = {
        "all": "1",
        "filters": "q=mail",
        "fingerprint": context["fingerprint"],
        "typed": "11 queues",
        "reason": "full",
    }
    assert client.post(PURGE_URL, form).status_code == 409
    assert not fake.topology().purged


@pytest.mark.parametrize("filter_query", ["q=nothing-like-that", "q=%00"])
def test_empty_selection_is_reported(client: Client, filter_query: str) -> None:
    assert (
        "No queue matches" in client.post(PURGE_URL, {"all": "1", "filters": filter_query}).content.decode()
    )


def test_failures_are_counted_and_missing_queue_counts_as_done_on_retry(fake: FakeCluster) -> None:
    def purge_queue(key: QueueKey) -> int:
        match key[1]:
            case "a":
                raise NotFound("there is no queue 'a'")
            case "b":
                raise RequestRejected("no")
            case _:
                return 5

    params = {"queues": [["/", name] for name in "abc"]}
    for was_interrupted, done, problem_count in ((False, 1, 2), (True, 2, 1)):
        kind = BackgroundBulkOperation(_StubPurge(purge_queue))
        steps = list(
            _run_steps(kind, fake, Job(1, kind.load(params), BulkCursor(), was_interrupted=was_interrupted))
        )
        assert steps[-1].done == done
        assert len(list(kind.verify_result(fake, kind.load(params), steps[-1]))) == problem_count


def test_operation_resumes_at_the_same_queue_after_an_outage(fake: FakeCluster) -> None:
    outage = [True]

    def purge_queue(key: QueueKey) -> int:
        if key[1] == "b" and outage:
            raise ClusterUnavailable("no node responded")
        return 1

    kind = BackgroundBulkOperation(_StubPurge(purge_queue))
    params = {"queues": [["/", name] for name in "abc"]}
    steps = kind.steps(fake, kind.new_job(kind.load(params)))
    first = next(steps)
    assert first.cursor.at == 1
    with pytest.raises(ClusterUnavailable):
        next(steps)
    outage.clear()
    assert (
        list(_run_steps(kind, fake, Job(1, kind.load(params), first.cursor, was_interrupted=True)))[-1].count
        == 3
    )


class _StubPurge(Purge):
    def __init__(self, callback: Callable[[QueueKey], int]) -> None:
        self._callback = callback

    def prepare_action(self, cluster: object, params: object) -> Action:
        return lambda key: QueueActionResult(self._callback(key))

    def check(self, cluster: object, params: object, key: QueueKey, evidence: object) -> None:
        return None


def _run_steps(kind: BackgroundBulkOperation, cluster: FakeCluster, job: Job) -> list[Any]:
    steps = kind.steps(cluster, job)
    cursors = []
    while True:
        try:
            cursors.append(next(steps).cursor)
        except StopIteration as end:
            return [*cursors, end.value]
