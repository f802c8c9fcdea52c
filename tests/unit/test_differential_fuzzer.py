"""The parts of the differential fuzzer that need no broker."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from tests.peers.differential.differences import DIFFERENCES, QUORUM_QUEUE, Mismatch, explain
from tests.peers.differential.programs import Generator, Publish, Settle, Step
from tests.peers.differential.runner import shrink
from tests.peers.differential.session import Message, Observation

PAGE = Path(__file__).parents[2] / "docs/reference/compatibility.md"


def test_the_compatibility_page_lists_exactly_the_accepted_differences() -> None:
    listed = re.findall(r"\(fuzzer: `([a-z-]+)`\)", PAGE.read_text(encoding="utf-8"))
    assert sorted(listed) == sorted(difference.name for difference in DIFFERENCES)


def test_a_seed_determines_its_program() -> None:
    assert Generator(1).program() == Generator(1).program() != Generator(2).program()


def test_shrinking_keeps_only_the_steps_that_cause_the_mismatch() -> None:
    cause = Step(1, m.QueuePurge("cause"))
    effect = Step(1, m.QueuePurge("effect"))
    noise = Generator(1).program()

    def check(steps: Sequence[Step]) -> Mismatch | None:
        return Mismatch(steps, Observation(), Observation()) if cause in steps else None

    mismatch = check([*noise[:17], cause, *noise[17:], effect])
    assert mismatch is not None
    assert shrink(mismatch, check).program == [cause, effect]


def test_two_deliberate_differences_hide_no_other() -> None:
    def observe(counts: tuple[int, int], body: bytes = b"", **headers: Any) -> Observation:
        message = Message(m.BasicGetEmpty(), BasicProperties(headers={"x-death": [], **headers}), body)
        return Observation({1: [message]}, queues={"q1": counts})

    theirs = observe((0, 1), CC=["q2"])
    assert (
        explain(Mismatch([QUORUM_QUEUE], observe((0, 0)), theirs)) == "quorum-consumer-count, dead-letter-cc"
    )
    for ours in (observe((1, 0)), observe((0, 2)), observe((0, 0), b"other"), observe((0, 0), other=1)):
        assert explain(Mismatch([QUORUM_QUEUE], ours, theirs)) is None


def test_only_an_older_message_explains_another_redelivery() -> None:
    def redeliver(body: bytes, count: int = 1) -> Observation:
        properties = BasicProperties(headers={"x-delivery-count": count})
        return Observation({1: [Message(m.BasicGetEmpty(), properties, body)]})

    theirs = redeliver(b"10")
    assert explain(Mismatch([QUORUM_QUEUE], redeliver(b"9", count=2), theirs)) == "quorum-requeue-order"
    for ours in (redeliver(b"11"), redeliver(b"10", count=2), redeliver(b"9", count=0), Observation()):
        assert explain(Mismatch([QUORUM_QUEUE], ours, theirs)) is None


def test_only_a_burst_of_dead_letters_explains_more_than_one_message_above_the_max_length() -> None:
    limit = {"x-queue-type": "quorum", "x-max-length": 3, "x-overflow": "reject-publish"}
    target = Step(1, m.QueueDeclare("dead", durable=True, arguments=limit))
    source = Step(1, m.QueueDeclare("q1", durable=True, arguments={"x-dead-letter-routing-key": "dead"}))
    close = Step(1, m.ChannelClose(200, "", 0, 0))
    publish = Step(1, Publish(m.BasicPublish("", "dead"), BasicProperties(), b""))

    def explain_counts(program: Sequence[Step], ours: int, theirs: int) -> str | None:
        observations = (Observation(queues={"dead": (count, 0)}) for count in (ours, theirs))
        return explain(Mismatch(program, *observations))

    assert explain_counts([target, source, close], ours=3, theirs=5) == "quorum-max-length"
    assert explain_counts([target, source, close], ours=2, theirs=5) is None
    assert explain_counts([target, source, close], ours=3, theirs=2) is None
    assert explain_counts([target, source, publish], ours=3, theirs=5) is None
    assert explain_counts([target, close], ours=3, theirs=5) is None
    consume = Step(1, m.BasicConsume("dead", "c"))
    for theirs in (4, 5):  # This broker would have lost requeued messages.
        assert explain_counts([target, source, consume, close], ours=3, theirs=theirs) is None


def test_only_a_nack_of_several_messages_explains_an_older_dead_letter() -> None:
    def explain_bodies(ours: bytes, theirs: bytes, *, multiple: bool) -> str | None:
        properties = BasicProperties(headers={"x-last-death-reason": "rejected"})
        observations = (
            Observation({1: [Message(m.BasicGetEmpty(), properties, body)]}) for body in (ours, theirs)
        )
        nack = Step(1, Settle(m.BasicNack(0, multiple=multiple, requeue=False), 0))
        return explain(Mismatch([nack], *observations))

    assert explain_bodies(b"1", b"2", multiple=True) == "dead-letter-order"
    assert explain_bodies(b"2", b"1", multiple=True) is None
    assert explain_bodies(b"1", b"2", multiple=False) is None
