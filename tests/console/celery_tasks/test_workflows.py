"""The trees of workflows, from the messages that Celery sends when its own tracer runs them in this process."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, cast

import pytest
from celery import Celery, chord, group
from celery._state import get_current_app
from celery.app.trace import build_tracer

from brokers.adapters.interfaces.messages import Message
from brokers.features.celery_tasks import workflows
from brokers.features.celery_tasks.arguments import read_arguments
from brokers.features.celery_tasks.messages import Place, TaskMessage
from brokers.features.celery_tasks.tasks import Attempt, AttemptState, Task, group_attempts
from brokers.features.celery_tasks.workflows import Branches, Group, Step, Workflow, build_workflow

STATES: dict[str, AttemptState] = {"SUCCESS": "succeeded", "FAILURE": "failed", "RETRY": "retried"}


class Application:
    """Has a task for each letter. ``x`` fails, and ``r`` replaces itself with the signature ``replacement``."""

    def __init__(self) -> None:
        self.app: Any = Celery(broker="memory://", backend="cache+memory://", set_as_current=False, fixups=[])
        cast(Any, self.app.amqp).send_task_message = self._store
        self.attempts: list[Attempt] = []
        self.replacement: Any = None
        self._run_count = 0
        for name in "abcdexr":
            self.app.task(name=name, bind=True, shared=False, typing=False)(self._create_function())

    def _create_function(self) -> Callable[..., object]:
        # With one parameter besides the task, Celery sends an errback as a message.
        def run(task: Any, value: object = None, **options: object) -> object:
            if task.name == "x":
                raise KeyError(task.name)
            return task.replace(self.replacement) if task.name == "r" else 1

        return run

    def sign(self, names: str) -> list[Any]:
        return [self.app.tasks[name].si() for name in names]

    def _store(self, producer: object, name: str, message: Any, **options: object) -> None:
        position = len(self.attempts)
        row = {
            "position": position,
            "at": position,
            "headers": message.headers,
            "payload": json.dumps(message.body),
        }
        parsed = TaskMessage.parse("celery", cast(Message, row))
        assert parsed is not None
        self.attempts.append(Attempt(parsed, "waiting"))

    def run(self, max_count: int = 1000) -> None:
        while self._run_count < min(max_count, len(self.attempts)):
            attempt = self.attempts[self._run_count]
            headers = attempt.message.row["headers"]
            args, kwargs, embedded = json.loads(attempt.message.row["payload"])
            name = attempt.message.task.name
            trace: Any = build_tracer(name, self.app.tasks[name], app=self.app)
            info = trace(headers["id"], args, kwargs, {**headers, **embedded, "delivery_info": {}}).info
            state = STATES.get(info.state, "unknown") if info else "succeeded"
            self.attempts[self._run_count] = replace(attempt, state=state)
            self._run_count += 1

    def build(self, hidden: str = "", current: int = -1) -> Workflow:
        attempts = [attempt for attempt in self.attempts if attempt.message.task.name not in set(hidden)]
        tasks = [
            task
            for task_id in {attempt.message.task_id for attempt in attempts}
            for task in group_attempts(item for item in attempts if item.message.task_id == task_id)
        ]
        return build_workflow(tasks, Place("celery", current))

    def draw(self, hidden: str = "") -> str:
        return draw(self.build(hidden).roots)


def draw(branches: Branches) -> str:
    return ", ".join(" > ".join(map(draw_node, branch.nodes)) for branch in branches.all)


def draw_node(node: Step | Group) -> str:
    if isinstance(node, Group):
        text = f"{'chord' if node.is_chord else 'group'}({draw(node.members)})"
    else:
        text = node.name if node.state == "succeeded" else f"{node.name}:{node.state}"
    prefix = f"{node.link} " if node.link in ("callback", "errback") else ""
    return prefix + text + (f" [{draw(node.branches)}]" if node.branches.all else "")


@pytest.fixture
def shop() -> Iterator[Application]:
    application = Application()
    previous = get_current_app()
    application.app.set_current()  # Celery sends nested signatures through the current application.
    yield application
    previous.set_current()
    application.app.close()


@pytest.mark.parametrize(
    ("create", "expected"),
    [
        (lambda a, b, c, d, x: a | b | c, "a > b > c"),
        (lambda a, b, c, d, x: a | x | b | c, "a > x:failed > b:not_sent > c:not_sent"),
        (
            lambda a, b, c, d, x: chord([a, x], b.set(link_error=[c])),
            "chord(a, x:failed) > b:not_sent [errback c]",
        ),
        (lambda a, b, c, d, x: group(a, b | group(c, d)), "group(a, b > group(c, d))"),
        (
            lambda a, b, c, d, x: chord([a], group(chord([b], group(x, c)))),
            "chord(a) > chord(b) > group(x:failed, c)",
        ),
        (lambda a, b, c, d, x: group(a, x, b), "group(a, x:failed, b)"),
        (lambda a, b, c, d, x: group(a | b, x | c), "group(a > b, x:failed > c:not_sent)"),
        (lambda a, b, c, d, x: chord([a, b], c | d), "chord(a, b) > c > d"),
        (lambda a, b, c, d, x: chord([a, b], group(c, d)), "chord(a, b) > group(c, d)"),
        (lambda a, b, c, d, x: a | group(b, x) | c | d, "a > chord(b, x:failed) > c:not_sent > d:not_sent"),
        (lambda a, b, c, d, x: x | group(a, b) | c, "x:failed > chord(a:not_sent, b:not_sent) > c:not_sent"),
        (
            lambda a, b, c, d, x: chord([chord([a, x], b), c], d),
            "chord(chord(a, x:failed) > b:not_sent, c) > d:not_sent",
        ),
        (lambda a, b, c, d, x: a.set(link=[b], link_error=[c]), "a [errback c:not_sent] > callback b"),
        (lambda a, b, c, d, x: x.set(link=[b], link_error=[c]), "x:failed [errback c] > callback b:not_sent"),
    ],
)
def test_a_workflow_has_the_shape_of_its_canvas(
    shop: Application, create: Callable[..., Any], expected: str
) -> None:
    create(*shop.sign("abcdx")).delay()
    shop.run()
    assert shop.draw() == expected


@pytest.mark.parametrize(
    ("create", "expected"),
    [
        (lambda a, b, c, x: chord([a, x], c), "chord(a, x) > c:not_sent"),
        (lambda a, b, c, x: chord([a, x | b], c), "chord(a, x > b:not_found) > c:not_sent"),
        (lambda a, b, c, x: chord([x], group(b, c)), "chord(x) > group(b:not_sent, c:not_sent)"),
        (lambda a, b, c, x: group(a, x), "group(a, x)"),
    ],
)
def test_a_retry_does_not_revive_a_failed_chord(
    shop: Application, create: Callable[..., Any], expected: str
) -> None:
    create(*shop.sign("abcx")).delay()
    shop.run()
    tasks = [Task([attempt, replace(attempt, state="succeeded")], "succeeded") for attempt in shop.attempts]
    workflow = build_workflow(tasks, Place("celery", -1))
    assert draw(workflow.roots) == expected
    assert workflow.has_failed_chord == expected.startswith("chord")


def test_a_missing_member_of_a_group_is_noticed(shop: Application) -> None:
    a, b, c, d = shop.sign("abcd")
    chord([a, b, c], d).delay()
    shop.run()
    assert not shop.build().has_failed_chord
    assert not shop.build().has_member_gaps
    assert shop.build(hidden="b").has_member_gaps


def test_steps_after_an_open_task_are_pending(shop: Application) -> None:
    a, b, c, d = shop.sign("abcd")
    (a | group(b, c) | d).delay()
    assert shop.draw() == "a:waiting > chord(b:pending, c:pending) > d:pending"
    shop.run(2)
    assert shop.draw() == "a > chord(b, c:waiting) > d:pending"
    assert shop.build().is_open


def test_an_unreadable_step_is_never_shown_as_not_sent(shop: Application) -> None:
    a, b, c, d = shop.sign("abcd")
    (a | b | c | d).delay()
    shop.run()
    assert shop.draw(hidden="b") == "a > b:not_found > c > d"
    assert shop.draw(hidden="cd") == "a > b > c:not_found > d:not_found"
    assert shop.draw(hidden="ab") == ":not_found > c > d"


@pytest.mark.parametrize(
    ("create", "expected"),
    [
        (lambda b, c, x: b, "a > r:replaced > b > d"),
        (lambda b, c, x: b | c, "a > r:replaced > b > c > d"),
        (lambda b, c, x: x | c, "a > r:replaced > x:failed > c:not_sent > d:not_sent"),
        (lambda b, c, x: group(b, c), "a > r:replaced > chord(b, c) > celery.accumulate > d"),
    ],
)
def test_a_replacement_follows_the_task_whose_id_it_takes(
    shop: Application, create: Callable[..., Any], expected: str
) -> None:
    shop.replacement = create(*shop.sign("bcx"))
    a, r, d = shop.sign("ard")
    (a | r | d).delay()
    shop.run()
    assert shop.draw() == expected


def test_the_polls_of_a_chord_are_one_step_beside_its_members(shop: Application) -> None:
    backend = shop.app.backend
    backend.apply_chord = lambda header, body, **options: backend.fallback_chord_unlock(
        shop.app.GroupResult(*header), body
    )
    backend.on_chord_part_return = lambda *arguments: None
    a, b, c = shop.sign("abc")
    chord([a, b], c).delay()
    shop.run()
    assert shop.draw() == "chord(a, b) > c"
    header = shop.build().roots.all[0].nodes[0]
    assert isinstance(header, Group)
    assert header.poller is not None
    assert len(header.poller.attempts) == 2


def test_a_large_group_lists_only_the_failed_and_the_current_member(shop: Application) -> None:
    group(shop.sign("a" * 20 + "xb")).delay()
    shop.run()
    (node,) = shop.build(current=21).roots.all[0].nodes
    assert isinstance(node, Group)
    assert draw(Branches(node.members.listed)) == "x:failed, b"
    assert node.members.count_states() == [("failed", 1), ("succeeded", 21)]
    assert node.members.folded_count == 20


def set_parents(shop: Application, parents: list[int]) -> None:
    for attempt, parent in zip(shop.attempts, parents, strict=True):
        row = attempt.message.row
        row["headers"] = {**row["headers"], "parent_id": shop.attempts[parent].message.task_id}


def test_forged_parents_form_no_cycle(shop: Application) -> None:
    for signature in shop.sign("abcd"):
        signature.delay()
    shop.run()
    set_parents(shop, [2, 0, 1, 3])
    assert shop.draw() == "b > c > a, d"


def test_a_child_may_seem_older_than_its_parent(shop: Application) -> None:
    a, b, c = shop.sign("abc")
    (a | b | c).delay()
    shop.run()
    for attempt in shop.attempts:
        attempt.message.row["at"] = 10 - attempt.message.row["position"]
    assert shop.draw() == "a > b > c"


def test_a_deep_tree_is_truncated(shop: Application) -> None:
    for signature in shop.sign("ab" * 2 * workflows.MAX_DEPTH):
        signature.delay()
    set_parents(shop, [max(0, index - index % 2 - 2) for index in range(len(shop.attempts))])
    assert shop.build().is_truncated


@pytest.mark.parametrize("body", ["gAJdcQA=", '[[], {}, {"chain": [', "[" * 100_000, "null"], ids=range(4))
def test_a_body_that_is_not_celerys_json_is_reported(shop: Application, body: str) -> None:
    a, b = shop.sign("ab")
    (a | b).delay()
    shop.run()
    shop.attempts[0].message.row["payload"] = body
    assert shop.draw() == "a > b"
    assert shop.build().has_unread_bodies


def test_arguments_come_from_the_body_unless_the_publisher_hides_them(shop: Application) -> None:
    long_text = "y" * 3000
    shop.app.tasks["a"].apply_async(((1, 2),), {"text": long_text})
    shop.app.tasks["a"].apply_async(("secret",), argsrepr="(<hidden>,)")
    shop.app.tasks["a"].apply_async((), {"key": "secret"}, kwargsrepr="{}")
    plain, *hidden = (read_arguments(item.message, item.message) for item in shop.attempts)
    assert json.loads(plain.args or "") == [[1, 2]]
    assert json.loads(plain.kwargs or "") == {"text": long_text}
    assert hidden[0].args == "(<hidden>,)"
    assert "secret" not in str(hidden)
