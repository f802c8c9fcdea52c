"""The assessment, the preparation and the finish of a migration, and ``mqconsole adopt``."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from io import StringIO
from typing import Any, Final

import pytest
from django.core.management import CommandError, call_command
from django.test import Client

from brokers import adapters
from brokers.adapters.definition_items import Item, Omission
from brokers.adapters.embedded.content import EmbeddedContent
from brokers.adapters.installation import DEFAULT_MAX_CONNECTIONS, Installation, configured_installation
from brokers.adapters.interfaces.administration import VHost
from brokers.adapters.types import Queue
from brokers.embedded.engine.node.listeners.amqp import MAX_CONNECTIONS
from brokers.embedded.engine.node.resource_limits import RABBITMQ_MAX_MESSAGE_BYTES
from brokers.features.migration import assessment
from brokers.features.migration.assessment import Assessment
from brokers.features.migration.definitions import missing_definitions, select_items
from brokers.features.migration.operations.prepare import PrepareMigration
from brokers.features.migration.state import MIGRATE, ROLL_BACK, MigrationState
from brokers.framework.operations import runner
from brokers.management.commands.adopt import BLOCKED_EXIT_STATUS, Command
from brokers.models import Cluster, Operation
from mqconsole.paths import SOURCE_ROOT
from tests.bench import results
from tests.bench.report import HEADROOM
from tests.console.fakes.clients import connection
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.console.fakes.content import FakeContent

URL: Final = "http://admin:canary@127.0.0.1:15672"
PERMISSION: Final = {"user": "guest", "vhost": "/", "configure": "", "write": "", "read": ".*"}


class ValidatingContent(FakeContent):
    pauses_restored_links = True

    def unsupported(self, items: Iterable[Item]) -> Iterator[Omission]:
        return EmbeddedContent(pytest.fail).unsupported(items)  # type: ignore[arg-type]  # it makes no call


class Side(FakeCluster):
    """A cluster with the virtual host "/" and the user guest."""

    def __init__(self) -> None:
        super().__init__()
        self.installed = Installation(frozenset())
        self.stored = ValidatingContent()
        self.stored.current_definitions = {
            "vhosts": [{"name": "/"}],
            "users": [{"name": "guest", "password_hash": "x"}],
        }
        self.administration().all_vhosts = {"/": VHost("/")}

    def installation(self) -> Installation:
        return self.installed

    def content(self) -> FakeContent:
        return self.stored

    def amqp_addresses(self) -> tuple[str, ...]:
        return ("amqp://rabbit:5672",)

    def define(self, section: str, **fields: Any) -> None:
        self.stored.current_definitions.setdefault(section, []).append({"vhost": "/", **fields})

    def declare(self, name: str, **fields: Any) -> Queue:
        declared = queue(name, **{"messages": 0, **fields})
        self.put(declared)
        self.define("queues", name=name, auto_delete=declared.auto_delete, arguments=declared.arguments)
        return declared

    def connect(self, **fields: Any) -> None:
        self.clients().all_connections.append(connection(1, **fields))


@pytest.fixture
def embedded(row: Cluster, monkeypatch: pytest.MonkeyPatch) -> Side:
    side = Side()
    monkeypatch.setitem(adapters.ADAPTER_FACTORIES, adapters.EMBEDDED, lambda options: side)
    return side


@pytest.fixture
def rabbit(embedded: Side, monkeypatch: pytest.MonkeyPatch, settings: Any) -> Side:
    side = Side()
    side.nodes = {1: node(1, version="4.2.5")}
    settings.MQ_OUTGOING_ALLOWED = ["127.0.0.1"]
    monkeypatch.setitem(adapters.ADAPTER_FACTORIES, adapters.RABBITMQ, lambda options: side)
    return side


@pytest.fixture
def registered(rabbit: Side) -> Cluster:
    options = {"urls": ["http://127.0.0.1:15672"], "user": "admin", "password": "canary"}
    return Cluster.objects.create(slug="old", name="Old", kind=Cluster.Kind.RABBITMQ, settings=options)


def adopt(*arguments: str, url: str = URL) -> str:
    output = StringIO()
    call_command("adopt", url, *arguments, stdout=output, stderr=StringIO())
    return output.getvalue()


def problems(rabbit: Side, embedded: Side) -> set[tuple[str, str]]:
    findings = Assessment(rabbit, embedded).findings
    return {(finding.level, finding.topic) for finding in findings if finding.level != "ok"}


def record(row: Cluster, kind: str, state: str = Operation.State.DONE) -> None:
    Operation.objects.create(cluster=row, kind=kind, state=state, params={"vhosts": ["/"]})


def test_the_limits_are_those_of_the_engine_and_the_benchmarks() -> None:
    assert DEFAULT_MAX_CONNECTIONS == MAX_CONNECTIONS
    assert assessment.MIN_MESSAGE_LIMIT_BYTES == RABBITMQ_MAX_MESSAGE_BYTES
    measured = results.load(SOURCE_ROOT / "docs" / results.RESULTS_FILE)
    for build, rates in assessment.PLANNED_RATES_PER_S.items():
        for name, rate in rates.items():
            assert rate == float(f"{(measured[name].median(build, 'rate') or 0) * HEADROOM:.2g}"), (
                build,
                name,
            )


def test_an_ordinary_cluster_has_no_problems(rabbit: Side, embedded: Side) -> None:
    rabbit.declare("orders", messages=5, bytes=5000, publish_rate=100.0)
    rabbit.connect()
    rabbit.connect(protocol="Direct 0-9-1", user="none")
    assert problems(rabbit, embedded) == set()


@pytest.mark.parametrize(
    ("fields", "topic"),
    [
        ({"protocol": "AMQP 1.0"}, "protocol"),
        ({"protocol": "Stream"}, "protocol"),
        ({"protocol": "MQTT 3.1.1"}, "protocol"),
        ({"tls": True}, "tls"),
        ({"user": "from-ldap"}, "auth-backend"),
        ({"peer": "[2001:db8::1]:40000"}, "loopback-users"),
    ],
)
def test_a_client_that_could_not_connect_is_a_blocker(
    rabbit: Side, embedded: Side, fields: dict[str, Any], topic: str
) -> None:
    rabbit.connect(**fields)
    assert problems(rabbit, embedded) == {("blocker", topic)}


def test_a_stopped_broker_is_assessed_by_its_settings(
    rabbit: Side, embedded: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    embedded.unavailable_reason = "no node answers"
    rabbit.stored.current_definitions["users"] = [{"name": "guest"}]
    rabbit.connect(protocol="Web STOMP 1.2")
    assert problems(rabbit, embedded) == {("blocker", "protocol")}
    monkeypatch.setenv("MQ_PROTOCOLS", "web_stomp")
    assert problems(rabbit, embedded) == set()
    assert not configured_installation().accepts_remote_clients


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"messages": 1, "bytes": 17 << 20}, ("blocker", "message-size")),
        ({"messages": 1 << 30, "bytes": 1 << 40}, ("blocker", "disk")),
        ({"publish_rate": 50_000.0}, ("blocker", "rate")),
        ({"publish_rate": 5000.0}, ("difference", "rate")),
        ({"arguments": {"x-overflow": "bounce"}}, ("blocker", "definitions")),
        ({"type": "stream"}, ("difference", "streams")),
        ({"durable": False}, ("difference", "transient")),
        ({"auto_delete": True, "ready": 1}, ("difference", "temporary")),
        ({"messages": None}, ("difference", "statistics")),
    ],
)
def test_queues_are_assessed(
    rabbit: Side, embedded: Side, fields: dict[str, Any], expected: tuple[str, str]
) -> None:
    rabbit.declare("orders", **fields)
    assert problems(rabbit, embedded) == {expected}


@pytest.mark.parametrize(
    ("section", "fields"),
    [
        ("exchanges", {"name": "dice", "type": "x-random"}),
        ("policies", {"name": "shards", "pattern": "", "definition": {"shards-per-node": 2}}),
        ("permissions", {**PERMISSION, "read": r"(a)\1"}),
        ("bindings", {"source": "amq.topic", "destination": "q", "routing_key": "#.a.#.b.#"}),
    ],
)
def test_an_unsupported_definition_is_a_blocker(
    rabbit: Side, embedded: Side, section: str, fields: dict[str, Any]
) -> None:
    rabbit.define(section, **fields)
    assert problems(rabbit, embedded) == {("blocker", "definitions")}


def test_the_delivery_limit_is_reported_only_where_it_is_new(rabbit: Side, embedded: Side) -> None:
    rabbit.declare("unlimited", type="quorum")
    rabbit.declare("limited", type="quorum")
    rabbit.declare("classic", type="classic")
    rabbit.define("policies", name="limit", pattern="^limited", definition={"delivery-limit": 5})
    assert problems(rabbit, embedded) == set()
    rabbit.nodes = {1: node(1, version="3.10.8")}
    [finding] = Assessment(rabbit, embedded).at_level("difference")
    assert finding.objects == ["unlimited"]


def test_effects_on_the_existing_definitions_are_reported(rabbit: Side, embedded: Side) -> None:
    rabbit.stored.current_definitions["users"] = [{"name": "guest", "password_hash": "other"}]
    rabbit.declare("orders", arguments={"x-max-length": 5})
    embedded.declare("orders")
    embedded.declare("own")
    rabbit.define("policies", name="short", pattern="", definition={"max-length": 1})
    assert problems(rabbit, embedded) == {
        ("difference", "existing-users"),
        ("difference", "conflicts"),
        ("blocker", "policies"),
    }


def test_temporary_and_internal_definitions_stay_behind(rabbit: Side) -> None:
    rabbit.declare("federation: news -> partner", arguments={"x-internal-purpose": "federation"})
    rabbit.declare("celeryev.1", auto_delete=True)
    for name in ("amq.gen-1", "mqconsole-history-orders", "orders"):
        rabbit.declare(name)
    for row in list(rabbit.stored.current_definitions["queues"]):
        rabbit.define("bindings", source="amq.fanout", destination_type="queue", destination=row["name"])
    rabbit.define("global_parameters", name="cluster_name", value="production")
    rabbit.define("queues", name="elsewhere", vhost="other")
    items = select_items(rabbit.stored.current_definitions, ["/"])
    assert [item["name"] or item["destination"] for item in items] == ["/", "orders", "orders"]


def test_a_converted_mqtt_session_is_not_missing(rabbit: Side, embedded: Side) -> None:
    for name in ("mqtt-subscription-lampqos1", "orders"):
        rabbit.declare(name)
    assert [item["name"] for item in missing_definitions(rabbit, embedded)] == ["orders"]


def test_check_changes_nothing_and_reports_blockers(
    rabbit: Side, embedded: Side, settings: Any, django_assert_num_queries: Any
) -> None:
    settings.MQ_OUTGOING_ALLOWED = []
    rabbit.connect(protocol="AMQP 1.0")
    output = StringIO()
    with django_assert_num_queries(0), pytest.raises(CommandError) as raised:
        call_command("adopt", URL, "--check", "--json", stdout=output)
    assert raised.value.returncode == BLOCKED_EXIT_STATUS
    assert json.loads(output.getvalue())["findings"][0]["objects"] == ["guest@127.0.0.1"]
    assert not embedded.stored.imported


def test_a_private_address_gets_a_remedy(rabbit: Side, settings: Any) -> None:
    settings.MQ_OUTGOING_ALLOWED = ["10.0.0.0/8"]
    with pytest.raises(CommandError, match=r"MQ_OUTGOING_ALLOWED=10\.0\.0\.0/8,127\.0\.0\.1 "):
        adopt()


@pytest.mark.parametrize(
    "url", ["http://admin:canary/1@rabbit", "amqp://admin:canary@rabbit", "admin:canary@rabbit"]
)
def test_an_invalid_url_is_not_quoted(url: str) -> None:
    with pytest.raises(CommandError, match="must look like") as raised:
        adopt(url=url)
    assert "canary" not in str(raised.value)


def test_nothing_runs_without_a_confirmation(rabbit: Side, embedded: Side) -> None:
    rabbit.declare("orders")
    output = adopt()
    assert "Next step: Prepare migration" in output
    assert "canary" not in output
    assert (Cluster.objects.count(), Operation.objects.count(), embedded.stored.imported) == (1, 0, [])


def test_an_interrupted_preparation_is_resumed(
    registered: Cluster, rabbit: Side, embedded: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    rabbit.declare("orders")
    runner.plan_and_confirm(PrepareMigration(), registered, {})
    monkeypatch.setattr(Command, "_confirm", lambda *args: pytest.fail("a second operation was planned"))
    monkeypatch.setattr(MigrationState, "is_migrated", lambda *args: True)
    assert "Copied 1 definition" in adopt(url="http://127.0.0.1:15672/")
    assert Operation.objects.get().state == Operation.State.DONE
    assert MigrationState(registered).describe("/") == "prepared"


def test_a_blocker_refuses_the_preparation_unless_it_is_ignored(registered: Cluster, rabbit: Side) -> None:
    rabbit.connect(protocol="AMQP 1.0")
    kind = PrepareMigration()
    assert "AMQP 1.0 is not supported" in kind.plan(registered, rabbit, kind.load({})).refusal
    plan = kind.plan(registered, rabbit, kind.load({"ignore_blockers": True}))
    assert not plan.refusal
    assert "AMQP 1.0 is not supported" in plan.warnings[0]


def test_the_finish_waits_until_rabbitmq_is_unused(registered: Cluster, rabbit: Side, embedded: Side) -> None:
    orders = rabbit.declare("orders", messages=1)
    rabbit.declare("log", type="stream", messages=7)
    rabbit.connect()
    for kind in (MIGRATE, ROLL_BACK):
        record(registered, kind)
    with pytest.raises(CommandError, match="not migrated: /"):
        adopt("--finish", "--yes")
    record(registered, MIGRATE)
    with pytest.raises(CommandError, match=r"still connected.*not empty: orders\."):
        adopt("--finish", "--yes")
    rabbit.clients().all_connections.clear()
    rabbit.put(replace(orders, messages=0))
    embedded.declare("log", type="stream", messages=6)
    report = json.loads(adopt("--finish", "--yes", "--json"))["report"]
    assert "exist only on RabbitMQ: queues: orders." in report[-2]
    assert "streams have fewer messages here: log." in report[-1]
    assert "You can shut RabbitMQ down" in adopt("--yes")


@pytest.mark.integration
def test_the_page_shows_the_remaining_clients(
    registered: Cluster, rabbit: Side, login_as: Callable[[str], Client]
) -> None:
    rabbit.connect()
    record(registered, MIGRATE, Operation.State.RUNNING)
    admin = login_as("admin")
    page = admin.get("/clusters/old/migration/").content.decode()
    assert "migrating" in page
    assert "app-1 (127.0.0.1:40001)" in page
    assert "need only the new address" in admin.get("/clusters/old/migration/prepare/").content.decode()
    assert login_as("operator").get("/clusters/old/migration/").status_code == 403
