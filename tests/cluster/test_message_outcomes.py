"""Filters find why messages left and where they went, and a replay's plan knows what was published again."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import pika
import pytest

from brokers import models
from brokers.adapters.interfaces.browser import MessageSelection
from brokers.adapters.interfaces.retained import Disposition, Message, outcome_of
from brokers.domain.counts import UNKNOWN, Count
from brokers.features.messages.operations.repeats import count_repeats, describe_repeats
from brokers.framework.operations import OPERATION_TYPES, runner, worker
from tests.cluster.harness import Cluster
from tests.peers.operation_runner import Trial
from tests.timeouts import until


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("outcomes") / "home", 1) as cluster:
        yield cluster.start()


@pytest.fixture
def trial(node: Cluster, db: None, settings: Any, request: pytest.FixtureRequest) -> Trial:
    settings.MQ_HOME = node.config.home
    row = models.Cluster.objects.create(slug="c", name="C", kind=models.Cluster.Kind.EMBEDDED)
    return Trial(request.node.name, row, row, node.config.nodes[0].amqp, vhost="/")


def list_rows(trial: Trial, name: str, **criteria: Any) -> list[Message]:
    browser = trial.adapter.browser()
    selection = browser.bound(("/", name), MessageSelection(**criteria))
    return [
        row for page in browser.pages(("/", name), selection, count=100, max_bytes=9) for row in page.messages
    ]


def dead_letter_to(name: str) -> dict[str, object]:
    return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": name}


def reject_into_dead_letter_queue(trial: Trial, bodies: Sequence[str]) -> tuple[str, str]:
    """Return the source and the dead-letter queue. Operations publish into a third queue."""
    source = trial.kind
    dead = f"{source}.dead"
    with trial.channel() as channel:
        channel.queue_declare(dead, durable=True)
        channel.queue_declare(f"{source}.copies", durable=True)
        channel.queue_declare(source, durable=True, arguments=dead_letter_to(dead))
        channel.confirm_delivery()
        for body in bodies:
            channel.basic_publish("", source, body)
            channel.basic_reject(channel.basic_get(source)[0].delivery_tag, requeue=False)
    until(lambda: not list_rows(trial, source), "the messages are dead-lettered")
    return source, dead


def run(trial: Trial, kind: str, name: str, **params: object) -> models.Operation:
    copies = f"{trial.kind}.copies"
    values = {"vhost": "/", "name": name, "queue": copies, "to_queue": copies, "stop_after": None, **params}
    operation = runner.plan_and_confirm(OPERATION_TYPES[kind], trial.row, OPERATION_TYPES[kind].load(values))
    worker.run_to_completion(operation)
    assert operation.state == models.Operation.State.DONE, operation.error
    return operation


def plan_repeats(trial: Trial, name: str, **params: object) -> Count:
    plan = OPERATION_TYPES["replay"].plan(trial.row, trial.adapter, {"vhost": "/", "name": name, **params})
    assert plan.refusal is None
    repeats = count_repeats(trial.row, trial.adapter, plan.params)
    assert describe_repeats(repeats) in (plan.lines if repeats.is_zero else plan.warnings)
    return repeats


@pytest.mark.parametrize(
    ("target", "disposition"),
    [(None, "dropped"), ("dead", "dead_lettered"), ("missing", "dropped"), ("full", "dropped")],
)
def test_every_reason_is_found_wherever_the_message_went(
    trial: Trial, target: str | None, disposition: Disposition
) -> None:
    name = trial.kind
    arguments = {"x-queue-type": "quorum", "x-delivery-limit": 0, "x-max-length": 1}
    if target is not None:
        arguments |= dead_letter_to(f"{name}.{target}")
    reasons = ["rejected", "delivery_limit", "expired", "maxlen"]
    with trial.channel() as channel:
        channel.confirm_delivery()
        channel.queue_declare(f"{name}.dead", durable=True)
        full = {"x-max-length": 0, "x-overflow": "reject-publish"}
        channel.queue_declare(f"{name}.full", durable=True, arguments=full)
        channel.queue_declare(name, durable=True, arguments=arguments)
        for reason in reasons[:3]:
            expiration = "0" if reason == "expired" else None
            channel.basic_publish("", name, reason, pika.BasicProperties(expiration=expiration))
            if reason != "expired":
                channel.basic_reject(channel.basic_get(name)[0].delivery_tag, requeue=reason != "rejected")
            until(lambda: not list_rows(trial, name), "the message has left")
        channel.basic_publish("", name, "maxlen")
        channel.basic_publish("", name, "acked")
        until(lambda: len(list_rows(trial, name)) == 1, "the oldest message has left")
        channel.basic_ack(channel.basic_get(name)[0].delivery_tag)
    until(lambda: not list_rows(trial, name), "all messages have left")

    def find(**criteria: Any) -> list[tuple[str, Disposition | None]]:
        return [outcome_of(row) for row in list_rows(trial, name, history=True, **criteria)]

    for reason in reasons:
        assert find(outcomes=(reason,)) == [(reason, disposition)]
    assert find(outcomes=("acked",)) == [("acked", None)]
    failures = [(reason, disposition) for reason in reasons]
    assert find(dispositions=(disposition,)) == failures
    assert find(dispositions=("dropped" if target == "dead" else "dead_lettered",)) == []
    assert find(outcomes=("dead_lettered",)) == ([] if target is None else failures), "as in 1.0.0"
    assert find(outcomes=("dropped",)) == [("maxlen", disposition)], "its name in 1.0.0"
    if target == "dead":
        dead_letters = list_rows(trial, f"{name}.dead", routing_key=name)
        assert [row["cause"]["reason"] for row in dead_letters] == reasons


def test_a_plan_counts_the_messages_that_were_published_again(trial: Trial) -> None:
    source, dead = reject_into_dead_letter_queue(trial, "abcdef")
    assert plan_repeats(trial, source, outcomes=["rejected"]) == Count.exact(0)
    redrive = run(trial, "redrive", dead, oldest=2)
    assert plan_repeats(trial, source, outcomes=["rejected"]) == Count.exact(2)
    assert plan_repeats(trial, source, first=2) == Count.exact(0)
    assert plan_repeats(trial, dead) == Count.exact(2)
    run(trial, "replay", source, first=1, end=4)
    assert plan_repeats(trial, source, first=1, end=4) == Count.exact(3)
    assert plan_repeats(trial, source) == Count.exact(4)
    assert plan_repeats(trial, dead) == Count.exact(4), "their originals were replayed"
    redrive.delete()
    assert plan_repeats(trial, source) == Count.exact(4), "the journal has the redrive too"


def test_an_uncertain_count_is_a_lower_bound(trial: Trial) -> None:
    source, dead = reject_into_dead_letter_queue(trial, "xxxx")
    run(trial, "redrive", dead, oldest=3)
    assert plan_repeats(trial, source) == Count.exact(3)
    assert plan_repeats(trial, source, end=2) == Count.exact(1) + UNKNOWN, (
        "equal messages cannot be told apart"
    )
    with trial.channel() as channel:
        channel.queue_delete(dead)
    assert plan_repeats(trial, source) == UNKNOWN


def test_a_node_summarizes_dead_letters_by_their_origin(trial: Trial) -> None:
    source, dead = reject_into_dead_letter_queue(trial, ["a", "bc"])
    for destination in ({}, {"exchange": ""}):
        params = {"vhost": "/", "name": dead, **destination}
        plan = OPERATION_TYPES["redrive"].plan(trial.row, trial.adapter, params)
        [(name, volume)] = plan.params.destinations.items()
        assert name == source
        assert volume.messages == 2
        assert volume.bytes == 3
