"""The page of one task and its workflow, with a real worker on both types of cluster."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from celery import group
from django.contrib.auth.models import Group
from django.test import Client
from django.utils import timezone

from brokers.features.celery_tasks.live_reader import open_reader
from brokers.features.celery_tasks.views import detail
from brokers.framework.live.watcher import restart_if_reconfigured
from brokers.models import MaskingRule, RoleLimit
from mqconsole.accounts.models import ApiToken, User
from mqconsole.audit.models import Event as AuditEvent
from tests.console.celery_tasks.test_workflows import draw
from tests.peers.ledger_celery_app import create_app
from tests.peers.operation_runner import Trial
from tests.peers.task_fixtures import LEDGER_WORKER, VHOST, Follow, broker_url, load_calls, run_worker
from tests.peers.task_fixtures import follow_until as follow_until
from tests.peers.task_fixtures import trial as trial
from tests.peers.test_failed_tasks import ROUTES, has_states, keep_histories
from tests.timeouts import until

SECRET = "canary@example.com"


def test_the_page_shows_a_task_in_its_workflow(
    trial: Trial, follow_until: Follow, client: Client, tmp_path: Path
) -> None:
    url = broker_url(trial)
    with run_worker(tmp_path, LEDGER_WORKER, TASKS_URL=url), create_app(url) as app:
        keep_histories(trial)

        def sign(task_id: str, queue: str = "celery", name: str = "work", **kwargs: object) -> Any:
            return app.signature(name, kwargs=kwargs, immutable=True, task_id=task_id, **ROUTES[queue])

        paying = sign("first") | sign("salary", "payroll", "work_late")
        failing = sign("failing", label=SECRET, retries=1, ending="fails") | sign("skipped", name=SECRET)
        group(paying, failing, app=app).delay()
        app.send_task("work", task_id="failing", countdown=3600, **ROUTES["payroll"])
        follow_until(has_states(trial, {"salary": "succeeded"}))
        follow_until(lambda: {task.state for task in load_calls(trial, "failing")} == {"failed", "scheduled"})
    restart_if_reconfigured(trial.row)  # An earlier test may have watched another cluster under this key.
    until(lambda: open_reader(trial.row, VHOST).failed_task_queues, "the live state has the queues")
    places = {task.state: task.place for task in load_calls(trial, "failing")}
    failed, scheduled = (
        f"/clusters/c/tasks/{VHOST}/{places[state].queue}/{places[state].position}/"
        for state in ("failed", "scheduled")
    )
    client.force_login(User.objects.create_superuser("admin"))

    page = client.get(failed)
    tree = f"group(work > work_late, work:failed > {SECRET}:not_sent)"
    assert draw(page.context["workflow"].roots) == tree
    assert [row.attempt.state for row in page.context["rows"]] == ["retried", "failed"]
    assert f"ValueError: cannot process {SECRET}" in page.text
    assert f'href="{scheduled}"' in page.text
    assert ("Dismiss…" in page.text) == (trial.adapter.histories() is None)
    assert "Revoke…" not in page.text
    assert "?shown=" not in page.text

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(detail, "MAX_FIRST_MESSAGES", 2)
        assert 'hx-trigger="load"' in client.get(failed).text
        assert draw(client.get(f"{failed}?shown=partial").context["workflow"].roots) == tree

    page = client.get(scheduled)
    assert page.context["workflow"] is None
    assert "Revoke…" in page.text
    poll = f"{scheduled}?shown={page.context['version']}"
    assert poll in page.text
    assert client.get(poll).status_code == 204
    assert AuditEvent.objects.filter(kind="messages.viewed").count() == 4
    assert client.get(f"/clusters/c/tasks/{VHOST}/celery/999/").status_code == 404

    MaskingRule.objects.create(kind="pattern", value="email")
    role = Group.objects.get(name="operator")
    RoleLimit.objects.create(role=role, queues="celery")
    user = User.objects.create_user("limited")
    user.groups.add(role)
    client.force_login(user)
    token = ApiToken.issue(user, "t", "read", timezone.now() + timedelta(1))[1]
    page = client.get(failed)
    tree_response = client.get(f"/api/v1{failed}workflow", headers={"Authorization": f"Bearer {token}"})
    for text in (page.text, tree_response.text):
        assert "canary" not in text
        assert "payroll" not in text
    assert [(node["state"], node["after"], node["group"]) for node in tree_response.json()["nodes"]] == [
        (None, None, None),
        ("succeeded", None, 0),
        ("not_found", 1, 0),
        ("failed", None, 0),
        ("not_sent", 3, 0),
    ]
    assert tree_response.json()["has_hidden_queues"]
    assert client.get(scheduled).status_code in (403, 404)
