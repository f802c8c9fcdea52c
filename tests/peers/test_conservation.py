"""Every operation that transfers messages conserves them, or is rejected with nothing changed.

Each example has its own virtual host on the embedded cluster and on RabbitMQ. ``--seed N`` draws other
examples.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import pika
import pytest
from hypothesis import HealthCheck, Phase, event, example, given, settings
from hypothesis import strategies as st

from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.histories import HistoryLimits
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.features.dead_letters import operations as dead_letter_operations
from brokers.features.messages.operations.export import export_path
from brokers.features.messages.uploads import store_upload
from brokers.features.moves import shovels
from brokers.features.moves.operations import to_quorum
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from brokers.framework.operations.transfers import MessageTransfer
from brokers.models import Cluster, Operation
from tests.archives import archive_and_delete
from tests.bench.rabbitmq import RabbitCluster
from tests.cluster.harness import Cluster as EmbeddedNodes
from tests.operations import run_to_success
from tests.peers import harness
from tests.peers.harness import Broker, create_vhost
from tests.timeouts import until

pytestmark = pytest.mark.slow

SOURCE: Final = "orders"
CASES: Final = [
    *(
        (name, slug)
        for name in ("move-queue", "redrive", "replay", "restore", "import-messages")
        for slug in ("local", "rabbit")
    ),
    ("move-vhost", "local"),
    ("restore-queue", "local"),
    ("convert-to-quorum", "rabbit"),
]
"""Each operation with the slug of the cluster that it starts from."""
DESTINATIONS: Final = {
    "redrive": "target",
    "replay": "target",
    "import-messages": "target",
    "restore": f"restored.{SOURCE}",
}
"""The destination queue of the operations for which it is not named like the source."""
COMPARED_PROPERTIES: Final = ("message_id", "priority", "content_type", "correlation_id", "timestamp", "type")
HEADER: Final = "customer"

Message = tuple[bytes, Mapping[str, Any]]


@dataclass(frozen=True)
class Scenario:
    messages: Sequence[Message]
    policy: Mapping[str, object] = field(default_factory=dict)
    """The definition of the policy that applies to the destination."""
    is_operator_policy: bool = False
    destination_type: str = "quorum"
    has_older_message: bool = False
    """True if the destination, where it exists beforehand, already holds a message."""


_messages = st.tuples(
    st.binary(max_size=40),
    st.fixed_dictionaries(
        {},
        optional={
            "priority": st.sampled_from([0, 1, 4, 5, 9]),
            "content_type": st.sampled_from(["text/plain", "application/json"]),
            "correlation_id": st.text("abcä", min_size=1, max_size=5),
            "timestamp": st.integers(1, 2_000_000_000),
            "type": st.just("order.created"),
            HEADER: st.integers(-(2**40), 2**40) | st.text("abcä", max_size=5) | st.booleans(),
        },
    ),
)
_policies = st.lists(
    st.one_of(
        st.tuples(st.just("max-length"), st.integers(1, 15)),
        st.tuples(st.just("max-length-bytes"), st.integers(1, 400)),
        st.tuples(st.just("overflow"), st.sampled_from(["drop-head", "reject-publish"])),
        st.tuples(st.just("message-ttl"), st.sampled_from([0, 1, 3_600_000])),
        st.tuples(st.just("delivery-limit"), st.integers(1, 3)),
    ),
    max_size=3,
).map(dict)
scenarios = st.builds(
    Scenario,
    st.lists(_messages, min_size=1, max_size=12),
    _policies,
    st.booleans(),
    st.sampled_from(["quorum", "classic"]),
    st.booleans(),
)
PLAIN: Final = Scenario([(b"order", {HEADER: number}) for number in range(5)])
OLDER_MESSAGE: Final[Message] = (b"older", {"message_id": "older", "priority": 9})
"""It has the highest priority, so that no transferred message may overtake it in a quorum queue."""


def declare(broker: Broker, queue: str, type_: str) -> None:
    """Declare a queue with a binding, so that RabbitMQ can keep its history."""
    broker.declare(queue, {"x-queue-type": type_} if broker.row.slug == "rabbit" else None)
    broker.bind(queue, "amq.direct", queue)


def publish(broker: Broker, queue: str, messages: Sequence[Message]) -> None:
    def encode(body: bytes, values: Mapping[str, Any]) -> harness.Message:
        properties = pika.BasicProperties(**{name: values.get(name) for name in COMPARED_PROPERTIES})
        properties.headers = {HEADER: values[HEADER]} if HEADER in values else None
        return harness.Message(queue, body, properties)

    broker.send((encode(*message) for message in messages), "amq.direct")


def list_queues(broker: Broker) -> dict[str, str]:
    """Return the type of each queue by name."""
    return {
        queue.name: queue.type for queue in broker.adapter.snapshot().queues if queue.vhost == broker.vhost
    }


def take(broker: Broker, queue: str) -> list[Message]:
    """Remove and return all messages of ``queue``, which does not need to exist."""
    if queue not in list_queues(broker):
        return []
    messages: list[Message] = []
    count = broker.count(queue)
    with broker.channel() as channel:
        for _delivery, properties, body in islice(channel.consume(queue, auto_ack=True), count):
            values = {name: getattr(properties, name) for name in COMPARED_PROPERTIES}
            values[HEADER] = (properties.headers or {}).get(HEADER)
            messages.append((body, {name: value for name, value in values.items() if value is not None}))
    return messages


@pytest.fixture
def ports(
    db: None,
    rabbit: RabbitCluster,
    nodes: EmbeddedNodes,
    options: dict[str, Any],
    settings: Any,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> dict[str, int]:
    """The AMQP port of each cluster, by slug."""
    settings.MQ_HOME = Path(nodes.config.home)
    settings.MQ_BACKUPS = str(tmp_path)
    monkeypatch.setattr(worker, "enqueue", lambda pk: None)
    monkeypatch.setattr(dead_letter_operations, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(shovels, "IDLE_PERIOD_S", 0.5)
    monkeypatch.setattr(to_quorum, "CONNECTION_LISTING_DELAY_S", 0.0)
    Cluster.objects.create(slug="rabbit", name="Rabbit", kind=Cluster.Kind.RABBITMQ, settings=options)
    return {"local": nodes.config.nodes[0].amqp, "rabbit": rabbit.ports[0]}


def fill_source(kind: str, source: Broker, messages: Sequence[Message]) -> None:
    adapter = source.adapter
    key = (source.vhost, SOURCE)
    declare(source, SOURCE, "classic")
    histories = adapter.histories() if kind in ("replay", "restore") else None
    if histories is not None:
        histories.enable(key, HistoryLimits(100 << 20, 3600))
    publish(source, SOURCE, messages)
    until(lambda: adapter.queue(*key).ready == len(messages), "the statistics count the messages")
    if histories is not None:
        browser = adapter.browser()
        until(
            lambda: browser.bound(key, MessageSelection(history=True)).end == len(messages),
            "the history has all messages",
        )


def params_of(kind: str, source: Broker, destination: Broker, type_: str) -> dict[str, Any]:
    queue = {"vhost": source.vhost, "name": SOURCE}
    keys = [[source.vhost, SOURCE]]
    if kind == "restore":
        backup = run_to_success(
            runner.plan_and_confirm(OPERATION_TYPES["backup"], source.row, {"queues": keys})
        )
        return {"backup": backup.result["name"], "queues": keys, "prefix": "restored.", "definitions": False}
    if kind == "restore-queue":
        archive_and_delete(source.row, (source.vhost, SOURCE))
        return queue
    if kind == "import-messages":
        export = run_to_success(runner.plan_and_confirm(OPERATION_TYPES["export"], source.row, queue))
        with export_path(export.pk).open("rb") as file:
            upload = store_upload(source.row, (source.vhost, DESTINATIONS[kind]), file)
        return {"vhost": source.vhost, "name": DESTINATIONS[kind], "upload": upload.name}
    move = {"to_cluster": destination.row.slug, "type": type_ if destination.row.slug == "rabbit" else ""}
    params: dict[str, dict[str, Any]] = {
        "move-queue": {**queue, **move},
        "move-vhost": {"vhost": source.vhost, **move},
        "convert-to-quorum": {"queues": keys},
        "redrive": {**queue, "queue": DESTINATIONS["redrive"], "stop_after": None},
        "replay": {**queue, "to_queue": DESTINATIONS["replay"]},
    }
    return params[kind]


def set_policy(kind: str, destination: Broker, queue: str, scenario: Scenario) -> None:
    if not scenario.policy:
        return
    apply_to = "quorum_queues" if kind == "convert-to-quorum" else "queues"
    is_operator = scenario.is_operator_policy and "overflow" not in scenario.policy
    policy = PolicyRow(
        "limits", f"^{queue}$", apply_to, 0, scenario.policy, vhost=destination.vhost, operator=is_operator
    )
    destination.adapter.administration().set_policy(policy)


def run_until_finished(operation: Operation) -> Operation:
    """Run the operation. Cancel a replay on RabbitMQ that waits for room, because it has no timeout."""

    def cancel_if_waiting(current: Operation) -> None:
        if "a full queue is rejecting messages" in current.step:
            worker.cancel(operation)

    while worker.run_slice(operation.pk, on_step=cancel_if_waiting):
        pass
    operation.refresh_from_db()
    return operation


def test_every_message_transfer_operation_is_covered() -> None:
    transfers = {
        Operation.type_name_of(name)
        for name, kind in OPERATION_TYPES.items()
        if isinstance(kind, MessageTransfer)
    }
    migrations = {"migrate-vhost", "roll-back-migration"}  # test_migration.py keeps a ledger for these.
    transfers -= {"retry-tasks", "retry-all-tasks"}  # So does test_task_actions.py.
    assert transfers - migrations == {kind for kind, _slug in CASES}


@pytest.mark.parametrize(("kind", "slug"), CASES)
@settings(
    max_examples=4,
    phases=[Phase.explicit, Phase.generate],  # An example takes seconds, which is too slow for shrinking.
    suppress_health_check=list(HealthCheck),
)
@example(scenario=PLAIN)
@example(scenario=Scenario(PLAIN.messages, {"max-length": 4}, is_operator_policy=True))
@example(scenario=Scenario([(b"order", {"priority": priority}) for priority in (0, 0, 0, 9, 9)]))
@given(scenario=scenarios)
def test_messages_are_conserved_or_the_operation_is_refused(
    ports: dict[str, int], kind: str, slug: str, scenario: Scenario
) -> None:
    name = f"conservation-{uuid4().hex[:8]}"
    queue = DESTINATIONS.get(kind, SOURCE)
    messages = [
        (body, {**values, "message_id": str(n)}) for n, (body, values) in enumerate(scenario.messages)
    ]
    with ExitStack() as stack:
        source = destination = stack.enter_context(
            create_vhost(Cluster.objects.get(slug=slug), ports[slug], name)
        )
        if kind.startswith("move-"):
            other = "rabbit" if slug == "local" else "local"
            destination = stack.enter_context(
                create_vhost(Cluster.objects.get(slug=other), ports[other], name)
            )
        fill_source(kind, source, messages)
        if kind != "restore-queue":  # Its destination is the source, which a policy would change beforehand.
            set_policy(kind, destination, queue, scenario)
        older: list[Message] = []
        if kind in ("redrive", "replay", "import-messages") or (
            kind == "move-queue" and scenario.has_older_message
        ):
            declare(destination, queue, scenario.destination_type)
            if (
                scenario.has_older_message
                and not {"message-ttl", "max-length-bytes"} & scenario.policy.keys()
            ):
                older = [OLDER_MESSAGE]
                publish(destination, queue, older)
        params = params_of(kind, source, destination, scenario.destination_type)
        queues_before = list_queues(source), list_queues(destination)

        plan = OPERATION_TYPES[kind].plan(source.row, source.adapter, params)
        if plan.refusal:
            event("refused")
            assert scenario != PLAIN, plan.refusal
            assert (list_queues(source), list_queues(destination)) == queues_before
            assert take(source, SOURCE) == messages
            assert take(destination, queue) == older
            return

        operation = run_until_finished(runner.confirm(OPERATION_TYPES[kind], source.row, plan))
        event(operation.state)
        arrived = take(destination, queue)
        remaining = take(source, SOURCE)
        if operation.state == Operation.State.DONE:
            assert arrived == older + messages
            assert remaining == (messages if kind in ("replay", "restore", "import-messages") else [])
        else:
            # Only a destination that rejects messages may stop an operation, and each message is then in one queue.
            assert scenario.policy.get("overflow") == "reject-publish", (operation.error, operation.step)
            assert all(message in arrived + remaining for message in older + messages)
