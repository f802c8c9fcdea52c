"""Text stored in one language is shown in each user's language, and exported in English."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest
from django.apps import apps
from django.db import connection
from django.test import Client
from django.utils.translation import override

from brokers.adapters.embedded.texts import translatable
from brokers.domain.errors import RequestRejected
from brokers.embedded.engine.control.text_codes import TextCode, coded_text
from brokers.features.nodes.operations.leadership import Failover
from brokers.features.operation_log.views import filter_operations
from brokers.framework.operations import runner
from brokers.models import Cluster, Operation
from brokers.text.translatable import SOURCE_SEPARATOR
from brokers.text.translatable import gettext as _
from mqconsole.audit import chain
from tests.console.fakes.cluster import FakeCluster

pytestmark = pytest.mark.slow

ENGLISH = "node2 is now the leader (previously node1). The queue was unavailable for 12 ms."
CHINESE = "现在由 node2 领导"


def run_failover(row: Cluster, language: str) -> Operation:
    """Run a failover while ``language`` is active."""
    with override(language):
        plan = Failover().plan(row, row.adapter(), Failover().load({"vhost": "/", "name": "hello"}))
        return runner.run(runner.confirm(Failover(), row, plan))


def get_html(client: Client, url: str, language: str) -> str:
    client.cookies["language"] = language
    return client.get(url).content.decode()


@pytest.mark.parametrize("stored_language", ["en", "zh-hans"])
def test_operation_is_shown_in_the_users_language(row: Cluster, viewer: Client, stored_language: str) -> None:
    url = f"/clusters/local/operations/{run_failover(row, stored_language).pk}/"
    english = get_html(viewer, url, "en")
    chinese = get_html(viewer, url, "zh-hans")
    assert ENGLISH in english
    assert "No confirmed messages will be lost" in english
    assert CHINESE in chinese
    assert "No confirmed messages will be lost" not in chinese


def test_operation_error_is_shown_in_the_users_language(
    row: Cluster, fake: FakeCluster, viewer: Client
) -> None:
    fake.transfer_error = RequestRejected(
        translatable(coded_text(TextCode.QUEUE_NOT_FOUND, name="'hello'", vhost="'/'"))
    )
    failed = run_failover(row, "en")
    assert failed.error == "queue 'hello' not found in vhost '/'"
    assert "虚拟主机 &#x27;/&#x27; 中没有队列 &#x27;hello&#x27;" in get_html(
        viewer, "/clusters/local/operations/", "zh-hans"
    )


def test_export_is_in_english_and_the_audit_chain_verifies(row: Cluster, viewer: Client) -> None:
    operation = run_failover(row, "zh-hans")
    viewer.cookies["language"] = "zh-hans"
    response = viewer.get("/clusters/local/operations/export.jsonl")
    exported = json.loads(response.getvalue())
    assert exported["step"] == ENGLISH
    assert SOURCE_SEPARATOR not in json.dumps(exported, ensure_ascii=False)
    assert json.loads(json.dumps(Operation.objects.get(pk=operation.pk).plan))["lines"][0].startswith(
        "Leadership"
    )
    assert chain.verify().is_intact


def test_plain_text_is_shown_unchanged(row: Cluster, viewer: Client) -> None:
    old = run_failover(row, "en")
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE brokers_operation SET step = %s, plan = %s WHERE id = %s",
            ["50 % of it <done>", '{"lines": ["It was so."]}', old.pk],
        )
    rendered = get_html(viewer, f"/clusters/local/operations/{old.pk}/", "zh-hans")
    assert "50 % of it &lt;done&gt;" in rendered
    assert "It was so." in rendered


def test_search_matches_rendered_text_and_not_its_template(row: Cluster) -> None:
    run_failover(row, "zh-hans")
    count_matches: Callable[[str], int] = lambda words: filter_operations(row, {"q": words}).count()  # noqa: E731  for brevity
    assert count_matches("NOW the leader") == 1
    assert count_matches("before)s") == 0
    assert count_matches("with") == 0


def test_name_cannot_impersonate_a_translatable_text(row: Cluster) -> None:
    name = f'orders{SOURCE_SEPARATOR}{{"text":"Purge"}}'
    Operation.objects.create(kind="purge", cluster=row, target="x", error=name, params={"name": name})
    stored = Operation.objects.get()
    assert stored.error == name
    assert stored.params["name"] == name
    assert type(stored.error) is str


def test_composed_text_keeps_its_translatable_parts() -> None:
    inner = _("%s is not running") % "<node1>"
    text: Any = _("{time} ago").format(time=3) + ", " + _("waiting: %s") % RequestRejected(inner)
    assert str(text) == "3 ago, waiting: <node1> is not running"
    with override("zh-hans"):
        rendered = text.__html__()
    assert rendered.startswith("3前, 等待中")
    assert rendered.endswith("&lt;node1&gt; 没有运行")


def test_text_is_english_when_django_is_not_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(apps, "ready", False)
    with override("zh-hans"):
        assert _("%s is not running") % "node2" == "node2 is not running"


def test_operation_target_is_shown_in_the_users_language(row: Cluster, operator: Client) -> None:
    assert "the whole cluster" in get_html(operator, "/clusters/local/drills/new/", "en")
    assert "整个集群" in get_html(operator, "/clusters/local/drills/new/", "zh-hans")


@pytest.mark.parametrize("path", ["history", "silences/new"])
def test_rule_choices_are_shown_in_the_users_language(row: Cluster, operator: Client, path: str) -> None:
    url = f"/clusters/local/alerts/{path}/"
    assert ">Node down</option>" in get_html(operator, url, "en")
    assert ">节点停机</option>" in get_html(operator, url, "zh-hans")
