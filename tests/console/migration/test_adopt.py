"""The assessment, the preparation and the finish of a migration, and ``mqconsole adopt``."""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from io import StringIO
from itertools import islice
from typing import Any, Final
from unittest.mock import Mock

import pytest
from django.core.management import CommandError, call_command
from django.test import Client
from django.urls import reverse

from brokers import adapters
from brokers.adapters.embedded.content import EmbeddedContent
from brokers.adapters.embedded.shovels import EmbeddedShovels
from brokers.adapters.installation import DEFAULT_MAX_CONNECTIONS, Installation, configured_installation
from brokers.adapters.interfaces.administration import PermissionRow, VHost
from brokers.adapters.interfaces.shovels import LinkKey, ShovelRoute
from brokers.adapters.interfaces.topology import DELAYED_EXCHANGE_TYPE, Binding, ExchangeRow, ResourceKind
from brokers.domain.content import DELAYED
from brokers.domain.definition_items import Item, Omission
from brokers.domain.health import Health, Link
from brokers.domain.types import Queue, QueueKey
from brokers.embedded.engine.control.api.backups import Imported
from brokers.embedded.engine.node.listeners.amqp import MAX_CONNECTIONS
from brokers.features.backups.operations.restore_definitions import DefinitionsToRestore, RestoreParameters
from brokers.features.clusters.forms import ClusterForm
from brokers.features.links.operations import ResumeLink
from brokers.features.migration import assessment, bridge, links
from brokers.features.migration.assessment import Assessment
from brokers.features.migration.bridge import VHostBridge
from brokers.features.migration.cursor import BridgeState, FinishResult, MigrationCursor
from brokers.features.migration.definitions import (
    match_release,
    missing_definitions,
    returning_items,
    select_items,
)
from brokers.features.migration.operations.finish import FinishMigration
from brokers.features.migration.operations.migrate import MigrateVHost
from brokers.features.migration.operations.prepare import PrepareMigration
from brokers.features.migration.run import MigrationRun
from brokers.features.migration.state import FINISH, MIGRATE, PREPARE, ROLL_BACK, MigrationState
from brokers.features.migration.usage import is_drained_by_migration, list_clients
from brokers.features.migration.verification import describe_differences
from brokers.features.moves import shovels as move_shovels
from brokers.features.moves.planning import compressed_batch_risks, move_refusal, unknown_argument_warnings
from brokers.framework.db.encrypted_fields import mask_secrets
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from brokers.framework.operations.base import Job, Plan, Step
from brokers.management.commands.adopt import (
    BLOCKED_EXIT_STATUS,
    Command,
    NotConfirmed,
    VHostStatus,
    format_status,
)
from brokers.models import Cluster, Operation
from brokers.system import clock
from brokers.system.secret_url import MASK
from mqconsole.paths import SOURCE_ROOT
from tests.bench import results
from tests.console.fakes.clients import connection, consumer
from tests.console.fakes.cluster import FakeCluster, node, queue
from tests.console.fakes.content import FakeContent
from tests.console.fakes.shovels import FakeShovels
from tests.plans import refusal_of
from tests.virtual_clock import VirtualClock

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
        self.installed = Installation(frozenset({"rabbitmq_management"}))
        self.offsets: dict[str, range] = {}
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

    def stream_offsets(self, key: QueueKey) -> range | None:
        return self.offsets.get(key[1])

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
    monkeypatch.setattr(FakeShovels, "keeps_routes", True)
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


def record(row: Cluster, kind: str, state: str = Operation.State.DONE, **result: Any) -> None:
    if kind == MIGRATE:
        result |= {"vhosts": ["/"], "cluster": "Local"}
    Operation.objects.create(cluster=row, kind=kind, state=state, params={"vhosts": ["/"]}, result=result)


def plan_migration(row: Cluster) -> Plan[Any]:
    record(row, PREPARE)
    kind = MigrateVHost()
    return kind.plan(row, row.adapter(), kind.load({"vhost": "/"}))


def poll(old: Cluster, new: Cluster, cursor: MigrationCursor | None = None) -> MigrationCursor:
    """Run one poll in a new time slice, and return the cursor as it is stored."""
    cursor = cursor or MigrationCursor(started_at=clock.time())
    run = MigrationRun(old, new, ["/"], cursor, is_accepted=lambda risk: False, link_notes=iter(()))
    with closing(run.steps()) as steps:
        return MigrationCursor.load(json.loads(json.dumps(next(steps).cursor.as_json())))


def test_the_limits_are_those_of_the_engine_and_the_benchmarks() -> None:
    assert DEFAULT_MAX_CONNECTIONS == MAX_CONNECTIONS
    measured = results.load(SOURCE_ROOT / "docs/reference" / results.RESULTS_FILE)
    for build, rates in assessment.PLANNED_RATES_PER_S.items():
        for name, rate in rates.items():
            assert rate == float(f"{(measured[name].median(build, 'rate') or 0) * results.HEADROOM:.2g}"), (
                build,
                name,
            )


def test_only_warnings_are_logged_between_the_steps(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_steps(options: object) -> None:
        logging.getLogger("brokers").info("operation 1: done")
        logging.getLogger("brokers").warning("a problem")

    monkeypatch.setattr("brokers.management.commands.adopt.run_handler", run_steps)
    caplog.set_level(logging.INFO)
    adopt()
    assert caplog.messages == ["a problem"]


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


@pytest.mark.parametrize(
    ("versions", "topics"),
    [
        (["3.9.29", "3.10.8"], {"version"}),
        (["4.2.9"], set()),
        (["4.2.9", "4.3.5"], {"version", "nacks", "priorities", "consumer-timeout"}),
        (["nightly"], {"version"}),
        ([None], {"unreadable"}),
    ],
)
def test_the_release_decides_the_findings_and_how_nacks_count(
    rabbit: Side, embedded: Side, versions: list[str | None], topics: set[str]
) -> None:
    rabbit.nodes = {number: node(number, version=version) for number, version in enumerate(versions, 1)}
    assert problems(rabbit, embedded) == {("difference", topic) for topic in topics}
    match_release(rabbit, embedded, ["/"])
    assert embedded.has_unlimited_nacks("/") == ("nacks" in topics)


def test_everything_unknown_is_named(rabbit: Side, embedded: Side) -> None:
    declared = rabbit.declare("jobs", arguments={"x-new-queue": 1, "x-max-length": 5})
    rabbit.define(
        "exchanges", name="e", type="headers", arguments={"x-new-exchange": 1, "alternate-exchange": "a"}
    )
    for source, name in (("e", "color"), ("amq.direct", "x-new-binding")):
        rabbit.define(
            "bindings", source=source, destination_type="queue", destination="jobs", arguments={name: 1}
        )
    rabbit.define("users", name="ann", password_hash="x", tags=["management", "new-tag"])
    rabbit.define("global_parameters", name="mqtt_port_to_vhost_mapping", value={})
    rabbit.clients().all_consumers.append(
        consumer(connection(1), "jobs", argument_names=("x-priority", "x-new"))
    )
    [finding] = Assessment(rabbit, embedded).at_level("difference")
    names = {name.split()[0] for name in finding.objects}
    assert names == {"x-new-queue", "x-new-exchange", "x-new-binding", "new-tag", "global", "x-new"}
    assert "x-new-queue (jobs)" in "".join(unknown_argument_warnings([declared]))


def test_unknown_types_states_and_plugins_are_findings(rabbit: Side, embedded: Side) -> None:
    assert "jms" in str(move_refusal(rabbit.declare("selected", type="jms")))
    rabbit.declare("odd", state="hibernating")
    rabbit.installed = Installation(frozenset())
    assert problems(rabbit, embedded) >= {
        ("blocker", "queue-type"),
        ("difference", "state"),
        ("difference", "unreadable"),
    }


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
    assert [item.name or item.destination for item in items] == ["/", "orders", "orders"]


def test_a_converted_mqtt_session_is_not_missing(rabbit: Side, embedded: Side) -> None:
    for name in ("mqtt-subscription-lampqos1", "orders"):
        rabbit.declare(name)
    assert [item.name for item in missing_definitions(rabbit, embedded)] == ["orders"]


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
    "url",
    [
        "http://admin:canary/1@rabbit",
        "http://admin:[canary]@rabbit",
        "http://admin:canary\u2100@rabbit",
        "amqp://admin:canary@rabbit",
        "admin:canary@rabbit",
    ],
)
def test_an_invalid_url_is_not_quoted(url: str) -> None:
    with pytest.raises(CommandError, match="must look like") as raised:
        adopt(url=url)
    assert "canary" not in str(raised.value)


def test_nothing_runs_without_a_confirmation(rabbit: Side, embedded: Side) -> None:
    rabbit.declare("orders")
    output = adopt()
    assert "Next step: Prepare migration" in output
    assert "--finish needs all virtual hosts migrated" in output
    assert "canary" not in output
    assert Cluster.objects.count() == 1
    assert Operation.objects.count() == 0
    assert embedded.stored.imported == []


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


def test_a_rollback_of_all_virtual_hosts_continues_after_resuming_that_of_one(
    registered: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def complete(operation: Operation, command: Command) -> None:
        operation.state = Operation.State.DONE
        operation.save()

    record(registered, MIGRATE)
    params = {"vhost": "shop", "vhosts": ["shop"]}
    Operation.objects.create(cluster=registered, kind=ROLL_BACK, state=Operation.State.PAUSED, params=params)
    monkeypatch.setattr(worker, "resume", Mock())
    monkeypatch.setattr("brokers.management.commands.adopt.run_operation", complete)
    assert "/: rolled-back" in adopt("--roll-back", "--yes")


@pytest.mark.parametrize(("answer", "is_confirmed"), [("y", True), ("Yes ", True), ("", False)])
def test_the_answer_to_the_prompt_confirms_a_step(
    registered: Cluster, monkeypatch: pytest.MonkeyPatch, answer: str, is_confirmed: bool
) -> None:
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("builtins.input", Mock(side_effect=[answer, "n"]))
    adopt()
    assert bool(MigrationState(registered).prepared) == is_confirmed


@pytest.mark.parametrize("usage", [{}, {"messages": 1}, {"messages": None}, {"clients": ["cron@10.0.0.1"]}])
def test_the_finish_is_suggested_only_if_rabbitmq_is_unused(usage: dict[str, Any]) -> None:
    row = replace(VHostStatus("/", "migrated", messages=0, clients=[]), **usage)
    assert ("Next step: --finish" in format_status([row])) == (not usage)


def test_a_resumed_preparation_counts_its_earlier_batches(
    registered: Cluster, rabbit: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("brokers.features.migration.operations.prepare.BATCH_SIZE", 1)
    rabbit.declare("orders")
    rabbit.declare("mail")
    kind = PrepareMigration()
    operation = runner.plan_and_confirm(kind, registered, {})
    params = kind.load(operation.params)
    step = next(kind.steps(rabbit, kind.new_job(params, operation.pk)))
    with pytest.raises(StopIteration) as end:
        next(kind.steps(rabbit, Job(operation.pk, params, step.cursor, None, False)))
    assert end.value.value.copied == 2


def test_a_blocker_refuses_the_preparation_unless_it_is_ignored(registered: Cluster, rabbit: Side) -> None:
    rabbit.connect(protocol="AMQP 1.0")
    kind = PrepareMigration()
    assert "AMQP 1.0 is not supported" in refusal_of(kind.plan(registered, rabbit, kind.load({})))
    plan = kind.plan(registered, rabbit, kind.load({"ignore_blockers": True}))
    assert not plan.refusal
    assert "AMQP 1.0 is not supported" in plan.warnings[0]


def test_the_finish_waits_until_rabbitmq_is_unused(registered: Cluster, rabbit: Side, embedded: Side) -> None:
    orders = rabbit.declare("orders", messages=1)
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
    report = json.loads(adopt("--finish", "--yes", "--json"))["report"]
    assert "exist only on RabbitMQ: queues: orders." in report[-1]
    assert "You can shut RabbitMQ down" in adopt("--yes")


COPY: Final = {"vhost": "/", "name": "log", "end": 7, "is_short": False}


@pytest.mark.parametrize(
    ("offsets", "copies", "has_copy", "risk"),
    [
        pytest.param(range(7), [COPY], True, "", id="unchanged"),
        pytest.param(range(5, 7), [COPY], True, "", id="shortened-by-retention"),
        pytest.param(range(0), [], False, "", id="new-and-empty"),
        pytest.param(range(8), [COPY], True, "not copied", id="published"),
        pytest.param(range(1, 8), [COPY], True, "not copied", id="same-count"),
        pytest.param(range(3), [COPY], True, "not copied", id="declared-again"),
        pytest.param(range(7), [], True, "not copied", id="no-evidence"),
        pytest.param(None, [COPY], True, "not copied", id="unreadable"),
        pytest.param(range(7), [COPY], False, "not copied", id="copy-deleted"),
        pytest.param(range(7), [COPY | {"is_short": True}], True, "had fewer messages", id="short"),
    ],
)
def test_the_finish_needs_evidence_that_each_stream_is_copied(
    registered: Cluster,
    rabbit: Side,
    embedded: Side,
    offsets: range | None,
    copies: list[dict[str, Any]],
    has_copy: bool,
    risk: str,
) -> None:
    rabbit.declare("log", type="stream", messages=len(offsets or ()))
    rabbit.offsets = {} if offsets is None else {"log": offsets}
    if has_copy:
        embedded.declare("log", type="stream", messages=100)
    record(registered, MIGRATE, streams=copies)
    if risk:
        with pytest.raises(CommandError, match=rf"stream log .*{risk}.*--accept-risk loss"):
            adopt("--finish", "--yes")
    output = adopt("--finish", "--yes", *(["--accept-risk=loss"] if risk else []))
    assert risk in output
    assert "You can shut RabbitMQ down" in output


def test_the_finish_fails_if_a_stream_grows_after_the_plan(
    registered: Cluster, rabbit: Side, embedded: Side
) -> None:
    for side in (rabbit, embedded):
        side.declare("log", type="stream", messages=7)
    rabbit.offsets["log"] = range(7)
    record(registered, MIGRATE, streams=[COPY])
    kind = FinishMigration()
    plan = kind.plan(registered, rabbit, kind.load({}))
    assert plan.params
    assert not plan.refusal
    rabbit.offsets["log"] = range(8)
    assert "not copied" in next(kind.verify_result(rabbit, plan.params, FinishResult(report=[])))


@pytest.mark.parametrize("messages", [3, None])
@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("mqtt-subscription-lampqos1", {}),
        ("federation: news -> partner", {"x-internal-purpose": "federation"}),
    ],
)
def test_a_backlog_that_cannot_move_is_a_risk_of_loss(
    registered: Cluster, rabbit: Side, name: str, arguments: dict[str, str], messages: int | None
) -> None:
    rabbit.declare(name, messages=messages, arguments=arguments)
    rabbit.declare("events", messages=3, auto_delete=True)
    record(registered, MIGRATE)
    with pytest.raises(CommandError, match=rf"stay on RabbitMQ: events, {name}\. .*--accept-risk loss"):
        adopt("--finish", "--yes")
    assert name in adopt("--finish", "--yes", "--accept-risk=loss")


def test_only_the_name_of_a_session_keeps_a_queue_from_moving() -> None:
    assert not is_drained_by_migration(queue("mqtt-subscription-lampqos1"))
    assert is_drained_by_migration(queue("mqtt-subscription-events"))


def test_the_report_prints_no_terminal_commands(registered: Cluster, rabbit: Side) -> None:
    rabbit.declare("clear\x1b[2J")
    record(registered, MIGRATE)
    output = adopt("--finish", "--yes")
    assert "clear?[2J" in output
    assert "\x1b" not in output


def test_a_migration_reports_missing_definitions_and_a_client_that_has_returned(
    registered: Cluster, rabbit: Side
) -> None:
    kind = MigrateVHost()
    params = plan_migration(registered).params
    rabbit.declare("rejected")
    rabbit.connect()
    cursor = MigrationCursor(started_at=1, is_finished=True)
    with pytest.raises(StopIteration) as ended:
        next(kind.steps(rabbit, Job(1, params, cursor, None, False)))
    assert "exist only on RabbitMQ: queues: rejected." in kind.summary(ended.value.value)
    [problem] = kind.verify_result(rabbit, params, ended.value.value)
    assert "still connected to RabbitMQ" in problem


def test_the_finish_checks_delayed_exchanges_and_static_shovels(registered: Cluster, rabbit: Side) -> None:
    rabbit.topology().declare_exchange(ExchangeRow("/", "later", DELAYED_EXCHANGE_TYPE))
    rabbit.messages().stored["/", "later", DELAYED] = [{"due": 1, "position": 0}]
    rabbit.health_report = Health(shovels=(Link("", "relay", "static", "running"),))
    record(registered, MIGRATE)
    with pytest.raises(CommandError, match="not empty: later"):
        adopt("--finish", "--yes")
    rabbit.messages().stored.clear()
    assert "static shovels are not migrated: relay" in adopt("--finish", "--yes")


@pytest.mark.parametrize(
    ("counts", "reason"),
    [
        ({"messages": 50, "ready": 0, "unacked": 0}, "neither ready nor unacked"),
        ({"messages": None}, "did not confirm"),
    ],
)
def test_the_finish_explains_blocked_messages(
    registered: Cluster, row: Cluster, rabbit: Side, counts: dict[str, Any], reason: str
) -> None:
    rabbit.declare("orders", **counts)
    polled = poll(registered, row, poll(registered, row, cutover_cursor()))
    assert polled.blocked
    assert polled.blocked.messages == polled.left
    record(registered, MIGRATE)
    with pytest.raises(CommandError, match=reason):
        adopt("--finish", "--yes")


def test_a_node_that_is_down_prevents_the_migration_and_the_finish(registered: Cluster, rabbit: Side) -> None:
    rabbit.nodes[2] = node(2, state="down")
    assert "nodes are down" in refusal_of(plan_migration(registered))
    record(registered, MIGRATE)
    with pytest.raises(CommandError, match="nodes are down"):
        adopt("--finish", "--yes")


def test_the_urls_of_other_nodes_are_stored(registered: Cluster) -> None:
    record(registered, MIGRATE)
    adopt("--finish", "--yes", "--node", "http://127.0.0.1:15673")
    registered.refresh_from_db()
    assert registered.settings["urls"] == ["http://127.0.0.1:15672", "http://127.0.0.1:15673"]


@pytest.mark.parametrize("plugins", [(), ("rabbitmq_stream_management",)])
def test_a_stream_may_have_compressed_batches(rabbit: Side, plugins: tuple[str, ...]) -> None:
    streams = [queue("events", type="stream")]
    assert not list(compressed_batch_risks(rabbit, streams))
    rabbit.installed = Installation(frozenset(plugins))
    assert [risk.action for risk in compressed_batch_risks(rabbit, streams)] == ["drop"]


def test_a_rollback_creates_no_administrator_and_no_default_user(rabbit: Side, embedded: Side) -> None:
    rabbit.stored.current_definitions["users"] = []
    embedded.stored.current_definitions["users"].append({"name": "ann", "tags": ["administrator"]})
    for user in ("guest", "ann"):
        embedded.define("permissions", **PERMISSION | {"user": user})
    items = returning_items(embedded, rabbit.content(), ["/"])
    assert [(item.name or item.user, item.tags) for item in items] == [("ann", []), ("ann", [])]


def test_a_deleted_queue_is_declared_on_rabbitmq_only_if_it_is_used_here(
    registered: Cluster, row: Cluster, rabbit: Side, embedded: Side
) -> None:
    embedded.declare("deleted")
    embedded.declare("used", consumers=1)
    cursor = None
    for _ in range(3):
        cursor = poll(registered, row, cursor)
    assert list(rabbit.queues) == [("/", "used")]


def prepare(row: Cluster) -> None:
    worker.run_slice(runner.plan_and_confirm(PrepareMigration(), row, {}).pk)


@pytest.mark.parametrize(("side", "earlier_steps"), [("old", 0), ("old", 2), ("new", 2)])
@pytest.mark.parametrize("messages", [0, 1])
def test_a_queue_that_expires_with_messages_is_reported(
    registered: Cluster, rabbit: Side, embedded: Side, side: str, earlier_steps: int, messages: int
) -> None:
    cluster = rabbit if side == "old" else embedded
    cluster.declare("brief", messages=messages, arguments={"x-expires": 15_000})
    prepare(registered)
    kind = MigrateVHost()
    params = plan_migration(registered).params
    cursor = MigrationCursor()
    for step in islice(kind.steps(rabbit, kind.new_job(params, 9)), earlier_steps):
        cursor = kind.load_cursor(step.cursor.as_json())
    del cluster.queues["/", "brief"]
    polled = next(step for step in kind.steps(rabbit, Job(9, params, cursor)) if step.cursor.links)
    polled.cursor.is_finished = True
    with pytest.raises(StopIteration) as ended:
        next(kind.steps(rabbit, Job(9, params, polled.cursor)))
    problems = " ".join(kind.verify_result(rabbit, params, ended.value.value))
    assert ("brief: The queue has expired" in problems) == bool(messages)


@pytest.mark.parametrize("consumers", [0, 1])
def test_a_queue_whose_consumers_stop_after_the_preparation_is_no_delay_queue(
    registered: Cluster, rabbit: Side, consumers: int
) -> None:
    work = rabbit.declare("work", messages=5, ready=5, consumers=consumers, dead_letter_exchange="failed")
    prepare(registered)
    rabbit.put(replace(work, consumers=0))
    plan = plan_migration(registered)
    _, polled = islice(MigrateVHost().steps(rabbit, MigrateVHost().new_job(plan.params, 9)), 2)
    assert ("waiting for expiry" in polled.note) == ("due time" in " ".join(plan.warnings)) == (not consumers)


def test_queues_without_statistics_are_counted(
    registered: Cluster, row: Cluster, rabbit: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bridge, "MAX_RECOUNTED_QUEUES", 0)
    monkeypatch.setattr(rabbit, "recount", lambda item: item.with_counts(0, 0))
    rabbit.declare("orders", messages=None)
    assert poll(registered, row).left == 0


def test_the_plan_reports_changes_since_the_preparation(
    registered: Cluster, rabbit: Side, embedded: Side
) -> None:
    for side, ttl in ((rabbit, 2), (embedded, 1)):
        side.declare("orders")
        side.define("policies", name="ttl", pattern="^$", definition={"message-ttl": ttl})
    rabbit.declare("new")
    embedded.topology().bind(Binding("/", "amq.topic", ResourceKind.QUEUE, "orders", "unbound"))
    changed, created, deleted = plan_migration(registered).warnings[:3]
    assert "policy 'ttl'" in changed
    assert "queues: new" in created
    assert "orders. Delete obsolete" in deleted


def test_two_clusters_do_not_migrate_one_virtual_host_at_once(registered: Cluster) -> None:
    other = Cluster.objects.create(slug="other", name="Other", kind=Cluster.Kind.RABBITMQ)
    record(other, MIGRATE)
    assert "Other is migrating" in refusal_of(plan_migration(registered))
    record(other, FINISH)
    assert not plan_migration(registered).refusal


def test_routes_are_kept_only_after_the_upgrade(registered: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    for version in (16, 17):
        shovels = EmbeddedShovels(Mock(return_value=Mock(metadata=Mock(format=version))))
        monkeypatch.setattr(FakeShovels, "keeps_routes", shovels.keeps_routes)
        assert ("being upgraded" in (plan_migration(registered).refusal or "")) == (version == 16)


def test_a_newly_accepted_risk_replaces_the_open_migration(
    registered: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    stuck = runner.confirm(MigrateVHost(), registered, plan_migration(registered))
    monkeypatch.setattr(worker, "resume", Mock(side_effect=AssertionError))
    assert "This step was not run" in adopt("--accept-risk=loss")
    stuck.refresh_from_db()
    assert stuck.state in Operation.OPEN_STATES
    monkeypatch.setattr(Command, "_ask", Mock(side_effect=[None, NotConfirmed]))
    assert "Next step: Migrate virtual host" in adopt("--accept-risk=loss")
    stuck.refresh_from_db()
    assert stuck.state == Operation.State.CANCELLED


def cutover_cursor() -> MigrationCursor:
    """Return the cursor of a migration whose last client left long ago."""
    return MigrationCursor(started_at=1, unused_since=1)


def test_a_link_that_is_created_during_the_migration_is_copied_at_the_cutover(
    registered: Cluster, rabbit: Side, embedded: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FakeShovels, "set_paused", Mock())
    job = Job(1, plan_migration(registered).params, cutover_cursor(), None, False)
    rabbit.define("parameters", component="shovel", name="late", value={})
    next(MigrateVHost().steps(rabbit, job))
    assert [row["name"] for row in embedded.stored.current_definitions["parameters"]] == ["late"]


def test_a_risk_of_loss_that_arises_after_the_plan_delays_the_transfer_of_links(
    registered: Cluster, rabbit: Side
) -> None:
    job = Job(1, plan_migration(registered).params, cutover_cursor(), None, False)
    value = {"src-uri": "amqp://partner", "src-exchange": "news", "dest-uri": "amqp://"}
    rabbit.define("parameters", component="shovel", name="late", value=value)
    assert "cannot be counted: late" in next(MigrateVHost().steps(rabbit, job)).note


def test_messages_do_not_wait_for_the_transfer_of_links(
    registered: Cluster, row: Cluster, rabbit: Side, embedded: Side, virtual_clock: VirtualClock
) -> None:
    """A message can have an expiration of a few seconds, which the settings of its queue do not show."""
    rabbit.declare("inbox", consumers=1)
    embedded.declare("inbox", messages=1)
    virtual_clock.freeze()
    cursor = poll(registered, row, MigrationCursor(started_at=1))
    assert embedded.shovels().started("/")
    virtual_clock.advance(move_shovels.IDLE_PERIOD_S)
    assert poll(registered, row, cursor).links == "moved"
    assert embedded.shovels().started("/")


@pytest.mark.parametrize(("source", "is_local"), [("amqp://", True), ("amqp://partner", False)])
def test_the_shovel_of_a_local_queue_runs_dry_after_its_successor_has_started(
    rabbit: Side,
    embedded: Side,
    virtual_clock: VirtualClock,
    monkeypatch: pytest.MonkeyPatch,
    source: str,
    is_local: bool,
) -> None:
    value = {"src-uri": source, "src-queue": "inbox", "dest-uri": "amqp://"}
    for side in (rabbit, embedded):
        side.define("parameters", component="shovel", name="own", value=value, paused=side is embedded)
    changed_at: dict[bool, float] = {}
    monkeypatch.setattr(
        FakeShovels,
        "set_paused",
        lambda self, key, is_paused: changed_at.update({is_paused: clock.monotonic()}),
    )
    virtual_clock.freeze()
    for _note in links.transfer_links(rabbit, embedded, ["/"], to_rabbitmq=False):
        virtual_clock.advance(1)
    overlap_s = changed_at[True] - changed_at[False]
    if is_local:
        assert overlap_s >= links.DRAIN_PERIOD_S
    else:
        assert overlap_s < 0


def test_a_partner_is_a_client_even_if_its_shovel_has_the_name_of_a_paused_one(
    rabbit: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    rabbit.connect(name="Shovel orders")
    rabbit.shovels().put(LinkKey("shovel", "/", "orders"), {"src-queue": "orders"})
    assert not list_clients(rabbit)
    monkeypatch.setattr(FakeShovels, "is_paused", lambda *args: True)
    assert list_clients(rabbit)


@pytest.mark.parametrize(
    ("component", "value", "is_risk"),
    [
        ("shovel", {"src-uri": "amqp://partner", "src-exchange": "news", "dest-uri": "amqp://"}, True),
        ("shovel", {"src-uri": "amqp://partner", "src-queue": "news", "dest-uri": "amqp://"}, False),
        ("shovel", {"src-uri": "amqp://", "src-exchange": "news", "dest-uri": "amqp://partner"}, False),
        ("federation-upstream", {"uri": "amqp://partner"}, True),
        ("federation-upstream", {"uri": "amqp://partner", "resource-cleanup-mode": "never"}, False),
    ],
)
def test_a_backlog_that_cannot_be_counted_is_a_risk_of_loss(
    registered: Cluster, rabbit: Side, component: str, value: dict[str, str], is_risk: bool
) -> None:
    rabbit.define("parameters", component=component, name="partner", value=value)
    rabbit.health_report = Health(unreadable={"federation": "The plugin is not enabled."})
    assert ("cannot be counted: partner" in (plan_migration(registered).refusal or "")) is is_risk


def test_the_secret_for_pauses_is_created_once_and_outlives_an_edit(
    registered: Cluster, rabbit: Side
) -> None:
    job = MigrateVHost().new_job(plan_migration(registered).params, 1)
    secrets = set()
    for _ in range(2):
        next(MigrateVHost().steps(rabbit, job))
        registered.refresh_from_db()
        secrets.add(registered.settings["pause_secret"])
    data = {"name": "Old", "urls": "http://127.0.0.1:15673", "user": "admin", "password": "new"}
    assert secrets == {ClusterForm(data, instance=registered).save().settings["pause_secret"]}
    assert mask_secrets(registered.settings)["pause_secret"] == MASK


@pytest.mark.parametrize("to_rabbitmq", [False, True])
def test_a_link_with_an_invalid_pause_is_reported_and_not_moved(
    registered: Cluster, rabbit: Side, embedded: Side, monkeypatch: pytest.MonkeyPatch, to_rabbitmq: bool
) -> None:
    old, new = (embedded, rabbit) if to_rabbitmq else (rabbit, embedded)
    for side in (old, new):
        side.define("parameters", component="shovel", name="s", value={})
    monkeypatch.setattr(rabbit.shovels(), "describe_invalid_pause", lambda key: "Review it.")
    assert "Review it." in plan_migration(registered).warnings
    assert not list(links.transfer_links(old, new, ["/"], to_rabbitmq=to_rabbitmq))
    assert list(links.describe_link_problems(old, new, ["/"], to_rabbitmq=to_rabbitmq)) == ["Review it."]


SHOVEL: Final = {"src-uri": "amqp://", "src-queue": "a", "dest-uri": "amqp://"}


@pytest.mark.parametrize(
    ("value", "needs_approval"),
    [
        (SHOVEL, False),
        (SHOVEL | {"src-uri": "amqp://ann:secret@partner/bank"}, False),
        (SHOVEL | {"src-uri": "amqp://ann:secret@partner/bank", "src-protocol": "local"}, True),
        (SHOVEL | {"dest-uri": ["amqp://", "amqp:///bank"]}, True),
        (SHOVEL | {"src-uri": "amqp://127.0.0.2/bank"}, True),
        (SHOVEL | {"src-uri": "amqp://%67uest:other@any-name/bank"}, True),
        (SHOVEL | {"src-uri": "amqps://ann:secret@partner?certfile=node.pem"}, True),
        ({"uri": "amqp://"}, False),
        ({"uri": "amqp:///bank"}, True),
    ],
)
def test_access_beyond_the_virtual_host_needs_an_approval(
    registered: Cluster, rabbit: Side, value: dict[str, object], needs_approval: bool
) -> None:
    rabbit.define(
        "parameters", component="federation-upstream" if "uri" in value else "shovel", name="s", value=value
    )
    assert ("--accept-risk access" in (plan_migration(registered).refusal or "")) is needs_approval


@pytest.mark.parametrize("copied_queue", ["a", "payments"])
def test_an_approval_covers_only_the_listed_definition(
    registered: Cluster, rabbit: Side, embedded: Side, monkeypatch: pytest.MonkeyPatch, copied_queue: str
) -> None:
    monkeypatch.setattr(FakeShovels, "set_paused", set_paused := Mock())
    value = SHOVEL | {"src-uri": "amqp:///bank"}
    rabbit.define("parameters", component="shovel", name="s", value=value)
    plan = MigrateVHost().plan(
        registered, rabbit, plan_migration(registered).params.replace(accept_risks=["access"])
    )
    assert not plan.refusal
    embedded.define(
        "parameters", component="shovel", name="s", value=value | {"src-queue": copied_queue}, paused=True
    )
    assert not list(links.transfer_links(rabbit, embedded, ["/"], to_rabbitmq=False))
    step = next(MigrateVHost().steps(rabbit, Job(1, plan.params, cutover_cursor(), None, False)))
    assert set_paused.called is (copied_queue == "a")
    assert ("--accept-risk access" in step.note) is not set_paused.called


def test_an_ambiguous_link_is_not_imported(registered: Cluster, rabbit: Side) -> None:
    rabbit.define("parameters", component="shovel", name="s", value=SHOVEL | {"src-uri": "amqp://h#@/bank"})
    assert "percent-encode #" in refusal_of(plan_migration(registered))
    definitions = {"parameters": rabbit.stored.current_definitions["parameters"]}
    content = EmbeddedContent(call := Mock(return_value=Imported({}, {}, [], [])))
    assert content.import_definitions(definitions)
    assert not call.called
    assert content.for_own_definitions().import_definitions(definitions) == []


@pytest.mark.parametrize(
    ("is_from_rabbitmq", "is_to_rabbitmq"), [(True, False), (False, True), (False, False)]
)
def test_a_restore_that_loses_the_owner_of_a_link_needs_an_approval(
    is_from_rabbitmq: bool, is_to_rabbitmq: bool
) -> None:
    link = {"component": "shovel", "vhost": "tenant", "name": "s", "value": SHOVEL}
    content = FakeContent() if is_to_rabbitmq else ValidatingContent()
    renaming = Mock(apply=dict)
    definitions = DefinitionsToRestore(
        content,
        {"parameters": [link]},
        [],
        renaming,
        RestoreParameters(backup="b"),
        is_selective=False,
        is_from_rabbitmq=is_from_rabbitmq,
    )
    assert bool(definitions.access_risks) is (is_from_rabbitmq or is_to_rabbitmq)
    assert definitions.create(grants_access=True).keys() == definitions.access_risks.keys()


def test_access_that_was_revoked_on_rabbitmq_after_the_preparation_is_reported(
    registered: Cluster, rabbit: Side, embedded: Side
) -> None:
    for side in (rabbit, embedded):
        side.stored.current_definitions["users"] = [
            {"name": "guest", "password_hash": f"salted by {id(side)}"},
            *({"name": name, "password_hash": "old"} for name in ("same", "leaked", "fired")),
        ]
        side.define("permissions", **PERMISSION | {"user": "same"})
    assert not list(describe_differences(rabbit, embedded))
    rabbit.stored.current_definitions["users"][2:] = [{"name": "leaked", "password_hash": "new"}]
    rabbit.stored.current_definitions["permissions"] = []
    passwords, deleted = describe_differences(rabbit, embedded, ["/"])
    assert "than on RabbitMQ: leaked." in passwords
    assert "not on RabbitMQ: permissions: same; users: fired." in deleted
    assert {passwords, deleted} <= set(plan_migration(registered).warnings)


@pytest.mark.parametrize("option", ["--roll-back", "--finish"])
def test_a_requested_step_fails_without_a_confirmation(registered: Cluster, option: str) -> None:
    for kind in (PREPARE, MIGRATE):
        record(registered, kind)
    with pytest.raises(CommandError, match="not confirmed"):
        adopt(option)


def test_a_named_virtual_host_is_migrated_again(registered: Cluster) -> None:
    for kind in (PREPARE, MIGRATE):
        record(registered, kind)
    assert "Next step: Migrate" not in adopt()
    assert "Next step: Migrate" in adopt("--vhost=/")


def skip_final_periods(notes: Iterable[str]) -> Iterator[str]:
    """Yield the notes of ``transfer_links``, but sleep through the periods in which it only waits for time."""
    for note in notes:
        if note.endswith(": finishing"):
            clock.sleep(links.UNKNOWN_BACKLOG_PERIOD_S)
        else:
            yield note


def test_a_shovel_forwards_its_own_queue_before_it_stops(
    rabbit: Side, embedded: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    value = {"src-uri": "amqp://", "src-exchange": "amq.fanout", "dest-uri": "amqp://partner"}
    for side in (rabbit, embedded):
        side.define("parameters", component="shovel", name="out", value=value, paused=side is embedded)
        side.health_report = Health((Link("/", "out", "dynamic", "running"),))
    monkeypatch.setattr(FakeShovels, "set_paused", set_paused := Mock())
    rabbit.put(replace(queue("amq.gen-1", exclusive=True, ready=2), unacked=5, messages=7))
    steps = skip_final_periods(links.transfer_links(rabbit, embedded, ["/"], to_rabbitmq=False))
    assert list(islice(steps, 5))[-1] == "out: 7 waiting at the source"
    rabbit.put(queue("amq.gen-1", exclusive=True, ready=0))
    assert not list(steps)
    assert [call.args[1] for call in set_paused.call_args_list] == [False, True]
    for side in (rabbit, embedded):
        side.stored.current_definitions["parameters"][0]["paused"] = side is rabbit
    [problem] = links.describe_link_problems(rabbit, embedded, ["/"], to_rabbitmq=False)
    assert "still active on RabbitMQ" in problem, "its definition is paused, but it runs"


@pytest.mark.parametrize("counts", [[9, None, None, None, 0, 0], [None, 9, None, None, 0, 0], [0, 9, 0]])
def test_a_failed_count_or_a_single_zero_does_not_end_the_wait_for_an_upstream(
    rabbit: Side, embedded: Side, monkeypatch: pytest.MonkeyPatch, counts: list[int | None]
) -> None:
    key = LinkKey("federation-upstream", "/", "partner")
    value = {"uri": "amqp://partner"}
    for side in (rabbit, embedded):
        side.define("parameters", component=key.component, name=key.name, value=value)
        side.health_report = Health(federation_links=(Link("/", key.name, "exchange", "running", "node1"),))
    rabbit.shovels().put(key, value)
    monkeypatch.setattr(FakeShovels, "set_paused", Mock())
    monkeypatch.setattr(links._LinkTransfer, "_refuse_shared_queue", Mock())
    monkeypatch.setattr(links._LinkTransfer, "_count_upstream_queues", count := Mock(side_effect=counts))
    assert "partner: 9 waiting at the source" in list(
        skip_final_periods(links.transfer_links(rabbit, embedded, ["/"], to_rabbitmq=False))
    )
    assert count.call_count == len(counts)


def test_a_rollback_waits_until_a_busy_link_has_forwarded_its_backlog(
    rabbit: Side, embedded: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = LinkKey("shovel", "/", "in")
    value = {"src-uri": "amqp://partner", "src-exchange": "news", "dest-uri": "amqp://"}
    link = Link("/", key.name, "dynamic", "running", backlog=50)
    for side in (rabbit, embedded):
        side.define("parameters", component=key.component, name=key.name, value=value)
        side.health_report = Health((link,))
    embedded.shovels().put(key, value)
    monkeypatch.setattr(FakeShovels, "set_paused", Mock())
    steps = skip_final_periods(links.transfer_links(embedded, rabbit, ["/"], to_rabbitmq=True))
    assert list(islice(steps, 5))[-1] == "in: 50 waiting at the source"
    embedded.health_report = Health((replace(link, forwarded=30),))
    assert next(steps) == "in: 20 waiting at the source"
    embedded.health_report = Health((replace(link, forwarded=50),))
    assert next(steps) == "in: 50 waiting at the source", "the first count may have been outdated"
    assert embedded.shovels().find(key)
    embedded.health_report = Health((replace(link, forwarded=100),))
    assert not list(steps)
    assert embedded.shovels().find(key) is None


def test_a_link_is_resumed_on_rabbitmq_without_the_embedded_cluster(
    registered: Cluster, rabbit: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rabbit, "unsupported_capabilities", {"pause_link": "RabbitMQ cannot pause"})
    rabbit.shovels().put(LinkKey("shovel", "/", "out"), {"src-queue": "orders"})
    kind = ResumeLink()
    assert not kind.plan(registered, rabbit, kind.load({"vhost": "/", "name": "out"})).refusal


@pytest.mark.slow
@pytest.mark.parametrize(
    ("write", "read", "is_refused"),
    [
        ("^tasks$", "^jobs$", True),
        ("^tasks$|^mqconsole-move-", "^jobs$", False),
        ("^tasks$", "", False),
        ("^amq.default$", ".*", False),
        ("", ".*", False),
    ],
)
def test_a_user_that_could_no_longer_retry_is_a_risk_of_loss(
    registered: Cluster, rabbit: Side, write: str, read: str, is_refused: bool
) -> None:
    rabbit.declare("jobs")
    rabbit.topology().all_bindings.append(Binding("/", "tasks", ResourceKind.QUEUE, "jobs"))
    rabbit.administration().set_permission(PermissionRow("", write, read, user="worker", vhost="/"))
    assert ("User worker" in (plan_migration(registered).refusal or "")) == is_refused


def test_the_dialog_can_skip_the_wait_for_delayed_messages(
    registered: Cluster, rabbit: Side, login_as: Callable[[str], Client]
) -> None:
    rabbit.declare("work", messages=5, dead_letter_exchange="failed")
    record(registered, PREPARE)
    admin = login_as("admin")
    url = reverse("migration-start", args=["old", "/"])
    assert 'name="accept_risks" value="delay">' in admin.get(url).content.decode()
    preview = admin.post(url, {"dry_run": "1", "accept_risks": "delay"}).content.decode()
    assert 'value="delay" checked' in preview
    assert "I accept that delayed messages can be late" in preview


def test_the_pages_lead_to_the_next_step(
    registered: Cluster, rabbit: Side, login_as: Callable[[str], Client]
) -> None:
    admin = login_as("admin")
    url = "/clusters/old/migration/"

    def primary_buttons() -> list[str]:
        return re.findall(r'class="button primary"[^>]*>([^<]+)</a>', admin.get(url).content.decode())

    Operation.objects.create(cluster=registered, kind=PREPARE, state="done", params={"vhosts": ["other"]})
    assert primary_buttons() == ["Assess RabbitMQ…"]
    for kind in (PREPARE, MIGRATE):
        record(registered, kind)
    assert primary_buttons() == ["Finish migration…"]
    page = admin.get(f"/clusters/old/operations/{Operation.objects.latest('pk').pk}/").content.decode()
    assert f'href="{url}">View migration' in page


def test_the_page_shows_the_remaining_clients(
    registered: Cluster, rabbit: Side, login_as: Callable[[str], Client]
) -> None:
    rabbit.connect()
    record(registered, MIGRATE, Operation.State.RUNNING)
    admin = login_as("admin")
    page = admin.get("/clusters/old/migration/").content.decode()
    assert "migrating" in page
    assert "app-1 (127.0.0.1:40001, AMQP 0-9-1)" in page
    assert "need only the new address" in admin.get("/clusters/old/migration/prepare/").content.decode()
    assert login_as("operator").get("/clusters/old/migration/").status_code == 403


def test_the_operation_shows_the_progress_of_its_queues(
    registered: Cluster, login_as: Callable[[str], Client]
) -> None:
    cursor = {
        "clients": [{"name": "billing", "peer": "10.0.2.5:50412", "user": "app", "protocol": "AMQP 0-9-1"}],
        "queues": [{"vhost": "/", "name": "orders", "left": 1200, "status": "has consumers"}],
    }
    operation = Operation.objects.create(
        cluster=registered,
        kind=MIGRATE,
        state=Operation.State.RUNNING,
        params={"vhost": "/", "vhosts": ["/"]},
        cursor=cursor,
    )
    page = login_as("admin").get(f"/clusters/old/operations/{operation.pk}/").content.decode()
    assert all(text in page for text in ("10.0.2.5:50412", "1,200", "has consumers"))


@pytest.mark.parametrize(("dead_letters", "causes"), [(1, []), (2, ["dead-letter-drop-head=5"] * 2)])
def test_plan_adds_up_the_backlogs_that_can_reach_a_dead_letter_queue(
    registered: Cluster, rabbit: Side, embedded: Side, dead_letters: int, causes: list[str]
) -> None:
    arguments = {"x-message-ttl": 1000, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "failed"}
    for name in ("orders", "invoices"):
        rabbit.declare(name, messages=2, arguments=arguments)
        embedded.declare(name, arguments=arguments)
    rabbit.declare("failed", messages=dead_letters)
    embedded.declare("failed", arguments={"x-max-length": 5})
    kind = OPERATION_TYPES[MIGRATE]
    params = kind.load({"vhost": "/", "vhosts": ["/"], "rabbitmq": registered.slug})
    assert [risk.cause for risk in kind.side_effects(registered, rabbit, params)] == causes


def test_a_queue_that_can_expire_during_a_pause_is_a_risk_of_loss(registered: Cluster, rabbit: Side) -> None:
    rabbit.declare("brief", messages=1, arguments={"x-expires": 15_000})
    refusal = refusal_of(plan_migration(registered))
    assert "brief: on either side, it is deleted with its messages after 15,000 ms" in refusal
    assert "--accept-risk loss" in refusal


@pytest.mark.parametrize("has_successor", [False, True])
def test_a_shovel_that_a_frozen_worker_starts_after_the_end_is_deleted(
    registered: Cluster, row: Cluster, embedded: Side, monkeypatch: pytest.MonkeyPatch, has_successor: bool
) -> None:
    operation = runner.confirm(MigrateVHost(), registered, plan_migration(registered))
    name = VHostBridge(registered, row, "/", BridgeState()).links["old"].name + "-late"

    def start_late(self: MigrateVHost, cluster: Side, job: Job) -> Iterator[Step]:
        Operation.objects.filter(pk=job.pk).update(state=Operation.State.CANCELLED, lease="")
        if has_successor:
            record(registered, MIGRATE, Operation.State.RUNNING)
        embedded.shovels().start("/", name, ShovelRoute("orders", ""))
        yield Step(job.cursor)

    monkeypatch.setattr(MigrateVHost, "steps", start_late)
    assert not worker.run_slice(operation.pk)
    assert embedded.shovels().started("/") == ({name} if has_successor else set())
