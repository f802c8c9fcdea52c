"""The filters of the list of tasks work on both types of cluster."""

from __future__ import annotations

from django.test import Client

from mqconsole.accounts.models import User
from tests.peers.ledger_celery_app import create_app
from tests.peers.operation_runner import Trial
from tests.peers.task_fixtures import VHOST, Follow, broker_url
from tests.peers.task_fixtures import follow_until as follow_until
from tests.peers.task_fixtures import trial as trial
from tests.peers.test_failed_tasks import ROUTES, forge, has_states
from tests.timeouts import until


def test_each_filter_finds_its_tasks(trial: Trial, follow_until: Follow, client: Client) -> None:
    is_rabbitmq = trial.adapter.histories() is not None
    with create_app(broker_url(trial)) as app:
        app.send_task("other", task_id="before", **ROUTES["celery"])
        with trial.channel() as channel:
            until(lambda: channel.basic_get("celery", auto_ack=True)[0], "the task is delivered")
        with app.connection() as connection:
            app.amqp.queues["payroll"](connection).declare()
        if is_rabbitmq:
            trial.run("keep-history", vhost=VHOST, name="payroll")
        for task_id in ("paid", "unpaid", "busy"):
            app.send_task("work", task_id=task_id, **ROUTES["payroll"])
        app.send_task("mail", task_id="later", countdown=3600, **ROUTES["payroll"])
    with trial.channel() as channel:
        for _ in range(3):
            until(lambda: channel.basic_get("payroll", auto_ack=True)[0], "a task is delivered")
    forge(trial, "paid", "started", "succeeded")
    forge(trial, "unpaid", "started", "failed")
    forge(trial, "unsent", "started", "failed")
    forge(trial, "busy", "started")
    follow_until(has_states(trial, {"paid": "succeeded", "unpaid": "failed", "busy": "running"}))
    client.force_login(User.objects.create_superuser("admin"))
    url = f"/clusters/c/tasks/?vhost={VHOST}"
    until(lambda: client.get(url).context["failures"], "the live state has the queues")

    def list_ids(query: str) -> list[str]:
        context = client.get(f"{url}&{query}").context
        while context["next_query"]:
            context = client.get(f"/clusters/c/tasks/?{context['next_query']}").context
        assert context["search_gaps"] == []
        return sorted(row["task"].id if "task" in row else row["outcome"].task_id for row in context["rows"])

    assert list_ids("queue=payroll") == ["busy", "later", "paid", "unpaid"]
    assert list_ids("state=failed") == ["unpaid", "unsent"]
    assert list_ids("state=succeeded&name=work&worker=forger") == ["paid"]
    assert list_ids("state=running&queue=payroll") == ["busy"]
    assert list_ids("state=scheduled") == ["later"]
    assert list_ids("name=mail") == ["later"]
    assert list_ids("id=unsent&id=paid") == ["paid", "unsent"]
    assert list_ids("unresolved=1") == ([] if is_rabbitmq else ["unpaid"])
    assert ("<b>celery</b> has no history" in client.get(url).text) == is_rabbitmq
    assert (
        "status bad"
        in client.get(f"/clusters/c/queues/{VHOST}/payroll/history/").text.partition('id="messages"')[2]
    )
