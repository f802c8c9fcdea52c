"""A plan predicts whether the broker keeps the messages, also if an operator prepares the loss in several steps."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers import models
from brokers.adapters.embedded.browser import EmbeddedBrowser
from brokers.adapters.interfaces.shovels import LinkKey
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.adapters.republishing import MessageSummary
from brokers.domain.effects import Authority, required_authority
from brokers.features.dead_letters import operations as dead_letter_operations
from brokers.framework.operations import OPERATION_TYPES, runner
from brokers.framework.operations.base import Plan
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster
from tests.cluster.test_redrive import reject
from tests.operations import run_to_success, run_until_finished

BACKLOG: Final = 4
TO_DEAD: Final = {"dead-letter-exchange": "", "dead-letter-routing-key": "dead"}
BY_KEY: Final = {"dead-letter-exchange": "amq.direct"}


class Shop:
    """The queue ``dead`` has the dead letters of ``work``, whose routing key is ``work``."""

    def __init__(self, cluster: Cluster, channel: BlockingChannel) -> None:
        self.cluster = cluster
        self.channel = channel
        self.row = models.Cluster.objects.get(slug="local")
        channel.confirm_delivery()
        self.declare("dead")
        self.declare("work")
        self.set_policy("work", TO_DEAD)
        for number in range(BACKLOG):
            channel.basic_publish("", "work", b"%d" % number)
        reject(channel, "work", BACKLOG)
        self.wait_for_counts(dead=BACKLOG, work=0)

    def declare(self, name: str, **options: Any) -> None:
        self.channel.queue_declare(name, **{"durable": True, **options})

    def reject_one(self, queue: str) -> None:
        method, _, _ = self.channel.basic_get(queue)
        self.channel.basic_reject(method.delivery_tag, requeue=False)

    def set_policy(self, queues: str, definition: dict[str, Any]) -> None:
        policy = PolicyRow(queues, f"^({queues})$", "queues", 0, definition, vhost="/")
        self.row.adapter().administration().set_policy(policy)

    def plan(self, kind: str, /, **params: Any) -> Plan[Any]:
        operation_type = OPERATION_TYPES[kind]
        return operation_type.plan(
            self.row, self.row.adapter(), operation_type.load({"vhost": "/", **params})
        )

    def causes(self, kind: str, /, **params: Any) -> list[str]:
        plan = self.plan(kind, **params)
        assert plan.effects, plan.refusal
        return [effect.cause for effect in plan.effects if effect.cause]

    def policy_causes(self, queue: str, definition: dict[str, Any]) -> list[str]:
        return self.causes("set-policy", name="new", pattern=f"^{queue}$", priority=9, definition=definition)

    def confirm_redrive(self, **params: Any) -> models.Operation:
        plan = self.plan("redrive", name="dead", stop_after=None, **params)
        return runner.confirm(OPERATION_TYPES["redrive"], self.row, plan)

    def wait_for_counts(self, **counts: int) -> None:
        adapter = self.row.adapter()
        self.cluster.wait_for(
            lambda: {name: adapter.queue("/", name).messages for name in counts} == counts,
            f"counts are {counts}",
        )


@pytest.fixture
def shop(db: None, cluster: Cluster, settings: Any) -> Iterator[Shop]:
    settings.MQ_HOME = cluster.config.home
    with channel_on(cluster, cluster.names[0]) as channel:
        yield Shop(cluster, channel)


@pytest.mark.parametrize(
    ("definition", "bound_key", "is_kept"),
    [(TO_DEAD, "other", True), (BY_KEY, "work", True), (BY_KEY, "other", False), ({}, "work", False)],
)
def test_a_return_to_a_queue_with_a_ttl_is_a_risk_only_if_the_messages_are_lost(
    shop: Shop, definition: dict[str, Any], bound_key: str, is_kept: bool
) -> None:
    shop.channel.queue_bind("dead", "amq.direct", bound_key)
    shop.set_policy("work", {"message-ttl": 1, **definition})
    assert shop.causes("redrive", name="dead") == ([] if is_kept else ["message-ttl=1"])
    operation = run_until_finished(shop.confirm_redrive(accept_risks=["loss"]))
    assert operation.result["done"] == BACKLOG
    shop.wait_for_counts(work=0, dead=BACKLOG if is_kept else 0)


def test_an_equal_ttl_is_a_risk_for_a_backlog_that_is_older_than_the_ttl_setting(shop: Shop) -> None:
    shop.declare("other")
    shop.declare("third")
    shop.set_policy("dead|other|third", {"message-ttl": 3_600_000})
    assert shop.causes("redrive", name="dead", queue="other") == ["message-ttl=3600000"]
    run_to_success(shop.confirm_redrive(queue="other", accept_risks=["loss"]))
    assert shop.causes("redrive", name="other", queue="third") == []


def test_a_temporary_queue_is_a_risk_only_if_it_gets_the_only_copy(shop: Shop) -> None:
    shop.declare("debug", durable=False, auto_delete=True)
    shop.channel.queue_bind("debug", "amq.topic", "#")
    for destination in ({"queue": "debug"}, {"exchange": "amq.topic"}):
        assert shop.causes("redrive", name="dead", **destination) == ["memory", "auto-delete"]
    assert shop.causes("replay", name="dead", to_queue="debug") == []
    shovel = {"src-queue": "dead", "dest-queue": "debug"}
    uris = {"src_uri": "amqp://", "dest_uri": "amqp://"}
    assert shop.causes("set-shovel", name="new", definition=shovel, **uris) == ["memory", "auto-delete"]
    shop.channel.queue_bind("work", "amq.topic", "work")
    assert shop.causes("redrive", name="dead", exchange="amq.topic") == []


def test_the_selected_messages_decide_whether_the_whole_queue_is_redriven(shop: Shop) -> None:
    whole: list[dict[str, Any]] = [{}, {"oldest": 10**9}, {"since": 1}, {"positions": list(range(BACKLOG))}]
    for criteria in whole:
        assert required_authority(shop.plan("redrive", name="dead", **criteria).effects) is Authority.PASSWORD
    for criteria in ({"oldest": 2}, {"end": 2}):
        assert required_authority(shop.plan("redrive", name="dead", **criteria).effects) is Authority.OPERATE


def test_a_binding_after_the_plan_cannot_divert_a_redrive(shop: Shop) -> None:
    shop.declare("debug", durable=False, auto_delete=True)
    operation = shop.confirm_redrive(exchange="amq.direct")
    binding = {
        "source": "amq.direct",
        "destination_type": "queue",
        "destination": "debug",
        "routing_key": "work",
    }
    assert shop.causes("bind", **binding) == ["diversion"]
    shop.channel.queue_bind("debug", "amq.direct", "work")
    assert "have changed" in run_until_finished(operation).error
    shop.wait_for_counts(dead=BACKLOG)


def test_a_policy_counts_the_messages_that_are_on_their_way(shop: Shop) -> None:
    shop.set_policy("work", {"message-ttl": 3_600_000, **TO_DEAD})
    short_ttl = {"message-ttl": 1, **TO_DEAD}
    assert shop.policy_causes("work", short_ttl) == []
    operation = shop.confirm_redrive()
    assert shop.policy_causes("work", short_ttl) == ["message-ttl"]
    run_to_success(operation)
    shop.wait_for_counts(dead=0, work=BACKLOG)
    assert shop.policy_causes("dead", {"message-ttl": 1}) == ["message-ttl"]


def test_a_policy_counts_the_unknown_backlog_of_a_shovel(shop: Shop) -> None:
    shop.declare("inbox")
    shop.declare("unrelated")
    source = {"src-uri": "amqp://127.0.0.1:1", "src-queue": "outbox"}
    destination = {"dest-uri": "amqp://", "dest-queue": "inbox"}
    shop.row.adapter().shovels().put(LinkKey("shovel", "/", "fetch"), source | destination)
    assert shop.policy_causes("inbox", {"message-ttl": 1}) == ["message-ttl"]
    assert shop.policy_causes("unrelated", {"message-ttl": 1}) == []


def test_a_limit_and_a_binding_cannot_push_a_backlog_out_in_any_order(shop: Shop) -> None:
    limit = {"max-length": BACKLOG + 1}
    shop.declare("small")
    shop.set_policy("small", limit)
    shop.channel.queue_bind("small", "amq.fanout")
    assert shop.causes("redrive", name="dead", queue="small") == ["max-length=5"]

    assert shop.policy_causes("dead", limit) == ["max-length"]  # The default exchange can fill it.
    shop.set_policy("dead", limit)
    binding = {"source": "amq.fanout", "destination_type": "queue", "destination": "dead", "routing_key": ""}
    assert shop.causes("bind", **binding) == ["drop-head=5"]


@pytest.mark.parametrize("has_consumer", [False, True])
def test_later_messages_can_push_redriven_ones_out_of_any_drop_head_queue(
    shop: Shop, has_consumer: bool
) -> None:
    limit = {"max-length": 100}
    shop.declare("small")
    if has_consumer:
        shop.channel.basic_consume("small", lambda *delivery: None)
        shop.cluster.wait_for(lambda: shop.row.adapter().queue("/", "small").consumers, "it has a consumer")
    shop.set_policy("small", limit)
    assert shop.causes("redrive", name="dead", queue="small") == ["max-length=100"]
    for protection in ({"overflow": "reject-publish"}, TO_DEAD):
        shop.set_policy("small", limit | protection)
        assert shop.causes("redrive", name="dead", queue="small") == []


def test_the_dead_letters_of_all_selected_messages_are_traced(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dead_letter_operations, "MAX_KEY_SAMPLE_MESSAGES", 1)
    shop.channel.queue_bind("work", "amq.topic", "late")
    shop.channel.basic_publish("amq.topic", "late", b"last")
    shop.reject_one("work")
    shop.wait_for_counts(dead=BACKLOG + 1)
    shop.channel.queue_bind("dead", "amq.direct", "work")
    shop.set_policy("work", {"message-ttl": 1, **BY_KEY})
    assert shop.causes("redrive", name="dead") == ["message-ttl=1"]
    shop.channel.queue_bind("dead", "amq.direct", "late")
    assert shop.causes("redrive", name="dead") == []


def inspect_one_message(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make plans run out of time after the first dead letter of ``work``."""
    summary = MessageSummary()
    summary.add("work", 1, {}, None)
    monkeypatch.setattr(EmbeddedBrowser, "summarize_origins", lambda *args: summary)
    monkeypatch.setattr(dead_letter_operations, "MAX_KEY_SAMPLE_MESSAGES", 1)


@pytest.mark.parametrize(
    ("exchange", "key", "is_kept"),
    [
        ("amq.direct", "work", False),
        ("amq.topic", "work", False),
        ("amq.topic", "#", True),
        ("amq.fanout", "", True),
    ],
)
def test_an_uninspected_dead_letter_is_kept_only_if_its_key_is_irrelevant(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, exchange: str, key: str, is_kept: bool
) -> None:
    inspect_one_message(monkeypatch)
    shop.channel.queue_bind("dead", exchange, key)
    shop.set_policy("work", {"message-ttl": 1, "dead-letter-exchange": exchange})
    assert shop.causes("redrive", name="dead") == ([] if is_kept else ["message-ttl=1"])


def test_uninspected_messages_are_a_risk_for_the_default_exchange(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert shop.causes("redrive", name="dead", exchange="") == []
    inspect_one_message(monkeypatch)
    assert shop.causes("redrive", name="dead", exchange="") == ["uninspected"]
    assert shop.causes("redrive", name="dead", exchange="", routing_key="work") == []


def test_an_uninspected_message_does_not_return_to_an_unchecked_queue(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.declare("brief")
    shop.set_policy("brief", TO_DEAD)
    shop.channel.basic_publish("", "brief", b"last")
    shop.reject_one("brief")
    shop.wait_for_counts(dead=BACKLOG + 1)
    shop.set_policy("brief", {"message-ttl": 1})
    inspect_one_message(monkeypatch)
    operation = run_until_finished(shop.confirm_redrive(positions=list(range(BACKLOG + 1))))
    assert operation.state == "partial"
    assert operation.result["done"] == BACKLOG
    shop.wait_for_counts(dead=1, work=BACKLOG)
