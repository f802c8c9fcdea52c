"""Arranges tasks as the tree of their chains, groups and chords. This module has no I/O, and its work is bounded.

A task's place follows from its ``parent_id``. The signatures in the messages add the steps that have no message.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import pairwise
from typing import ClassVar, Final, Literal

from brokers.features.celery_tasks.canvas import (
    Call,
    Canvas,
    Flow,
    Slot,
    find_member,
    list_first_calls,
    read_canvas,
    read_text,
)
from brokers.features.celery_tasks.messages import Place, TaskMessage
from brokers.features.celery_tasks.tasks import Attempt, Task, TaskState

MAX_PLANNED_STEPS: Final = 2000
MAX_DEPTH: Final = 12
MAX_LISTED_BRANCHES: Final = 10

Absence = Literal["not_sent", "pending", "not_found"]
"""Why a step has no message.

- ``not_sent``: an earlier step has ended in a way that makes Celery skip it.
- ``pending``: an earlier step has not ended.
- ``not_found``: it may have been sent. Its message may be unreadable or gone, and a worker calls most errbacks
  without a message.
"""
StepState = TaskState | Absence | Literal["replaced"]
Link = Literal["chain", "chord", "callback", "errback", "call"]
"""The relation of a step to its predecessor. ``call`` means that the code of a task or a client has sent it."""

BAD_STATES: Final = ("failed", "lost", "expired", "revoked")
OPEN_STATES: Final = ("running", "retrying", "waiting", "scheduled")
_STATES_BY_PRIORITY: Final[Sequence[StepState]] = (
    *BAD_STATES,
    *OPEN_STATES,
    "unknown",
    "succeeded",
    "not_sent",
    "pending",
    "not_found",
    "replaced",
)


@dataclass(frozen=True)
class Branch:
    """Steps and groups that run one after another."""

    nodes: Sequence[Step | Group]

    def list_steps(self) -> Iterator[Step]:
        """Yield the steps of this branch and of all branches in it."""
        for node in self.nodes:
            if isinstance(node, Step):
                yield node
            else:
                yield from node.members.list_steps()
                yield from [node.poller] if node.poller else []
            yield from node.branches.list_steps()

    @cached_property
    def state(self) -> StepState:
        """The state among its steps that needs the most attention."""
        states = (step.state for step in self.list_steps())
        return min(states, key=_STATES_BY_PRIORITY.index, default="not_found")

    @property
    def has_failed(self) -> bool:
        return self.state in BAD_STATES

    @cached_property
    def has_current(self) -> bool:
        return any(step.is_current for step in self.list_steps())


@dataclass(frozen=True)
class Branches:
    """Branches that run side by side."""

    all: Sequence[Branch] = ()

    def list_steps(self) -> Iterator[Step]:
        return (step for branch in self.all for step in branch.list_steps())

    @cached_property
    def listed(self) -> Sequence[Branch]:
        """All branches if they are few, and otherwise the current one and the first ones that have failed."""
        if len(self.all) <= MAX_LISTED_BRANCHES:
            return self.all
        failed = [branch for branch in self.all if branch.has_failed][:MAX_LISTED_BRANCHES]
        return [branch for branch in self.all if branch.has_current or branch in failed]

    @property
    def folded_count(self) -> int:
        return len(self.all) - len(self.listed)

    def count_states(self) -> list[tuple[StepState, int]]:
        counts = Counter(branch.state for branch in self.all)
        return [(state, counts[state]) for state in _STATES_BY_PRIORITY if counts[state]]


@dataclass(eq=False, kw_only=True)
class _Node:
    is_group: ClassVar[bool] = False
    link: Link = "call"
    slot: Slot | None = None
    """The member of a group that this node is, or leads to."""
    successors: list[Step | Group] = field(default_factory=list, repr=False)
    branches: Branches = Branches()
    """The successors, except the one that continues this node's own branch."""


@dataclass(eq=False, kw_only=True)
class Step(_Node):
    """A task, or a signature without a message. A task that has replaced itself is several steps."""

    task_id: str
    name: str
    """Empty for a parent of which only the ID is known."""
    arguments: str = ""
    state: StepState = "not_found"
    place: Place | None = None
    """The message by which ``TaskReader.get`` finds the task."""
    attempts: Sequence[Attempt] = ()
    named_in: TaskMessage | None = None
    """For a step without a message, the message with its signature."""
    is_current: bool = False

    @property
    def parent_id(self) -> str:
        return read_text(self.attempts[0].message.row["headers"], "parent_id") if self.attempts else ""


@dataclass(eq=False, kw_only=True)
class Group(_Node):
    """A group, or the header of a chord, whose body is its successor."""

    is_group: ClassVar[bool] = True
    is_chord: bool
    heads: list[Step | Group] = field(default_factory=list, repr=False)
    members: Branches = Branches()
    poller: Step | None = None
    """The task ``celery.chord_unlock`` with all of its retries."""


@dataclass(frozen=True, slots=True)
class Workflow:
    """The tree, and the reasons why it may lack steps."""

    roots: Branches
    is_truncated: bool = False
    has_unread_bodies: bool = False
    """True if the signatures of a message could not be read."""
    has_searched_groups: bool = False
    """True if a client has sent a group. No indexed ID connects its members, so they were searched by time."""
    has_hidden_queues: bool = False
    has_failed_chord: bool = False
    """True if Celery has not sent the body of a chord, because a task of its header has failed."""
    has_member_gaps: bool = False
    """True if the indexes of a group's members show that one is missing."""

    @property
    def has_missing_steps(self) -> bool:
        return any(step.state == "not_found" for step in self.roots.list_steps())

    @property
    def is_open(self) -> bool:
        return any(step.state in OPEN_STATES for step in self.roots.list_steps())


def build_workflow(tasks: Iterable[Task], current: Place) -> Workflow:
    """Return the tree of the unmasked ``tasks``, in which the one with a message at ``current`` is marked."""
    builder = _Builder([step for task in tasks for step in _split(task, current)])
    builder.connect_steps()
    roots = builder.arrange(builder.roots, "not_found", 0)
    has_unread_bodies = not all(canvas.is_readable for canvas in builder.canvases.values())
    return Workflow(
        roots=roots,
        is_truncated=builder.is_truncated,
        has_unread_bodies=has_unread_bodies,
        has_failed_chord=builder.has_failed_chord,
        has_member_gaps=builder.has_member_gaps,
    )


def _split(task: Task, current: Place) -> Iterator[Step]:
    attempts: list[Attempt] = []
    for attempt in task.attempts:
        attempts.append(attempt)
        is_last = attempt is task.last
        if is_last or attempt.state == "replaced":
            yield Step(
                task_id=attempt.message.task_id,
                name=attempt.message.task.name,
                state=task.state if is_last else "replaced",
                place=task.place,
                attempts=attempts,
                is_current=is_last and task.includes(current),
            )
            attempts = []


class _Builder:
    def __init__(self, steps: Iterable[Step]) -> None:
        self._steps = sorted(
            steps, key=lambda step: (step.attempts[0].message.published_at, step.attempts[0].message.place)
        )
        self.canvases = {step: read_canvas(step.attempts[-1].message) for step in self._steps}
        self.roots: list[Step | Group] = []
        self.is_truncated = False
        self.has_failed_chord = False
        self.has_member_gaps = False
        self._sent = {(step.task_id, self.canvases[step].call.name) for step in self._steps}
        self._children = defaultdict[str, list[Step]](list)
        for step in self._steps:
            self._children[step.parent_id].append(step)
        self._pollers = {
            canvas.polled_group_id: step for step, canvas in self.canvases.items() if canvas.polled_group_id
        }
        self._nodes: dict[str, Step | Group] = {}
        """By task ID, the newest node that is in the tree. Only those become parents, so there is no cycle."""
        self._groups: dict[tuple[str, Step | Group | None], Group] = {}
        self._group_ids = set[str]()
        self._chords_by_body_id: dict[str, Group] = {}
        self._links: dict[Step, dict[str, Link]] = {}
        """The successors that each step's message names, by their ID or else their name."""
        self._connected = set[Step]()
        self._planned_count = 0

    def connect_steps(self) -> None:
        """Give each step its predecessor, in the order of their arrival."""
        task_ids = {step.task_id for step in self._steps}
        for step in self._steps:
            # Queues have different clocks, so a child can seem older than its parent.
            awaits_parent = step.parent_id in task_ids and step.parent_id not in self._nodes
            if not (awaits_parent or self.canvases[step].polled_group_id or step in self._connected):
                self._connect(step)
        # These have a late parent or a forged one, or poll a group that is not here.
        for step in self._steps:
            ancestors = deque([step])
            while (parent := self._find_unconnected_parent(ancestors)) is not None:
                ancestors.appendleft(parent)
            for ancestor in ancestors:
                if ancestor not in self._connected:
                    self._connect(ancestor, is_parent_stored=ancestor.parent_id in task_ids)

    @cached_property
    def _first_steps(self) -> dict[str, Step]:
        return {step.task_id: step for step in reversed(self._steps)}

    def _find_unconnected_parent(self, ancestors: deque[Step]) -> Step | None:
        parent = self._first_steps.get(ancestors[0].parent_id)
        return None if parent is None or parent in self._connected or parent in ancestors else parent

    def _connect(self, step: Step, *, is_parent_stored: bool = False) -> None:
        self._connected.add(step)
        canvas = self.canvases[step]
        before: Step | Group | None = self._chords_by_body_id.pop(step.task_id, None)
        before = before or self._nodes.get(step.parent_id)
        if before is None and step.parent_id and not is_parent_stored:
            before = self._nodes[step.parent_id] = Step(task_id=step.parent_id, name="")
            self.roots.append(before)
        if isinstance(before, Group):
            step.link = "chord"
        elif before is not None:
            links = self._links.get(before, {})
            step.link = links.get(step.task_id) or links.get(canvas.call.name, "call")
        self._nodes[step.task_id] = step
        message = step.attempts[-1].message
        member = canvas.member
        # Celery wraps callbacks in a group only to send them.
        is_wrapped = step.link in ("callback", "errback") and member is not None and not member.chord_body
        self._attach(step, before, None if is_wrapped else member, message)
        if step.state in ("running", "unknown") and self._has_replacement(step):
            step.state = "replaced"
        if step.state != "replaced":  # Otherwise the replacement has the same signatures.
            self._plan_successors(step, canvas, message)

    def _has_replacement(self, step: Step) -> bool:
        """Return whether the step has replaced itself with a workflow, whose last task will have its ID."""
        depth = step.attempts[-1].message.replacement_depth
        return any(
            child.attempts[0].message.replacement_depth > depth for child in self._children[step.task_id]
        )

    def _attach(
        self, node: Step | Group, before: Step | Group | None, member: Call | None, message: TaskMessage
    ) -> None:
        """Add ``node`` after ``before``, or to the group of ``member`` if the node starts that member."""
        node.slot = member.slot if member else None
        if member is None or node.slot is None or (before is not None and before.slot == node.slot):
            (self.roots if before is None else before.successors).append(node)
            return
        key = node.slot.group_id, before
        if key not in self._groups:
            # The end of another member can have the same group ID, but the chord has only one body.
            body = () if node.slot.group_id in self._group_ids else member.chord_body
            self._group_ids.add(node.slot.group_id)
            group = Group(link=node.link, is_chord=bool(body))
            outer = find_member(body)
            if outer is not None and outer.slot is not None and outer.slot.group_id == node.slot.group_id:
                outer = None  # Celery gives a chord's body the ID of its header.
            self._attach(group, before, outer, message)
            self._groups[key] = group  # Only now, so that forged IDs cannot make it its own member.
            self._add_chord_body(group, node.slot.group_id, body, message)
        self._groups[key].heads.append(node)

    def _add_chord_body(self, group: Group, group_id: str, body: Flow, message: TaskMessage) -> None:
        poller = self._pollers.pop(group_id, None)
        if poller is not None and poller not in self._connected:
            self._connected.add(poller)
            self._nodes[poller.task_id] = group
            group.poller = poller
        # The body's parent is whichever member has finished last.
        for call in list_first_calls(body):
            self._chords_by_body_id[call.task_id] = group
        self._plan(body, group, "chord", message)

    def _plan_successors(self, step: Step, canvas: Canvas, message: TaskMessage) -> None:
        flows: dict[Link, Sequence[Flow]] = {
            "errback": canvas.call.errbacks,
            "callback": canvas.call.callbacks,
            "chain": [canvas.chain],
        }
        self._links[step] = {
            call.task_id or call.name: link for link in flows for call in list_first_calls(*flows[link])
        }
        for link in flows:
            for flow in flows[link]:
                self._plan(flow, step, link, message)

    def _plan(self, flow: Flow, before: Step | Group, link: Link, message: TaskMessage) -> None:
        """Add the steps of ``flow`` up to the first one that was sent, whose own message names the rest."""
        if (head := self._create_planned(flow, before, link, message)) is not None:
            before.successors.append(head)

    def _create_planned(
        self, flow: Flow, before: Step | Group, link: Link, message: TaskMessage
    ) -> Step | Group | None:
        nodes: list[Step | Group] = []
        for item in flow:
            if any(self._is_sent(call, before) for call in list_first_calls((item,))):
                break
            if self._planned_count >= MAX_PLANNED_STEPS:
                self.is_truncated = True
                break
            self._planned_count += 1
            node: Step | Group
            if isinstance(item, Call):
                node = Step(task_id=item.task_id, name=item.name, named_in=message, link=link)
                if item.task_id:
                    self._nodes.setdefault(item.task_id, node)
                # Celery calls the errbacks of a failed chord in the name of its body.
                errbacks = list_first_calls(*item.errbacks)
                self._links[node] = {call.task_id or call.name: "errback" for call in errbacks}
                for callback in item.callbacks:
                    self._plan(callback, node, "callback", message)
            else:
                node = Group(is_chord=item.is_chord, link=link)
                heads = (self._create_planned(member, before, link, message) for member in item.members)
                node.heads = [head for head in heads if head is not None]
            last = find_member(flow)
            node.slot = last.slot if last else None
            if nodes:
                nodes[-1].successors.append(node)
            nodes.append(node)
            before = node
            link = "chord" if isinstance(node, Group) else "chain"
        return nodes[0] if nodes else None

    def _is_sent(self, call: Call, before: Step | Group) -> bool:
        if call.task_id:
            return (call.task_id, call.name) in self._sent
        children = (
            self._children.get(before.task_id, ()) if isinstance(before, Step) and before.task_id else ()
        )
        return any(self.canvases[child].call.name == call.name for child in children)

    def arrange(self, heads: Sequence[Step | Group], absence: Absence, depth: int) -> Branches:
        """Return the branches that start at ``heads``. ``absence`` is the state of a head without a message."""
        if heads and depth > MAX_DEPTH:
            self.is_truncated = True
            return Branches()
        return Branches([self._arrange_branch(head, absence, depth) for head in heads])

    def _arrange_branch(self, head: Step | Group, absence: Absence, depth: int) -> Branch:
        nodes = []
        node: Step | Group | None = head
        while node is not None:
            nodes.append(node)
            if isinstance(node, Group):
                node.heads.sort(key=lambda member: member.slot.number if member.slot else 0)
                node.members = self.arrange(node.heads, absence, depth + 1)
                self.has_member_gaps |= _has_member_gap(node)
            elif not node.attempts:
                node.state = absence
            absence = _predict_successor(node)
            following = _find_continuation(node)
            others = [item for item in node.successors if item is not following]
            usual = self.arrange([item for item in others if item.link != "errback"], absence, depth + 1)
            errbacks = [item for item in others if item.link == "errback"]
            node.branches = Branches(
                [*usual.all, *self.arrange(errbacks, _predict_errback(node), depth + 1).all]
            )
            node = following
        self.has_failed_chord |= any(_is_failed_chord(header, body) for header, body in pairwise(nodes))
        return Branch(nodes)


def _has_member_gap(group: Group) -> bool:
    numbers = {head.slot.number for head in group.heads if head.slot}
    # The members of a group that was not sent can have the slot of an outer group.
    is_sent = any(step.attempts for step in group.members.list_steps())
    return is_sent and max(numbers, default=-1) >= len(numbers)


def _is_failed_chord(header: Step | Group, body: Step | Group) -> bool:
    if body.link != "chord" or not _has_failed_once(header):
        return False
    steps = [body] if isinstance(body, Step) else body.members.list_steps()
    return all(step.state == "not_sent" for step in steps)


def _find_continuation(node: Step | Group) -> Step | Group | None:
    """Return the successor that stays in the branch of ``node``."""
    chained = [item for item in node.successors if item.link in ("chain", "chord")]
    candidates = chained or [item for item in node.successors if item.link != "errback"]
    return candidates[0] if len(candidates) == 1 else None


def _predict_successor(node: Step | Group) -> Absence:
    """Return why the step after ``node`` has no message, if it has none."""
    if isinstance(node, Step):
        if node.state in (*BAD_STATES, "not_sent"):
            return "not_sent"
        return "pending" if node.state in (*OPEN_STATES, "pending") else "not_found"
    # Celery gives up on a chord at the first failure, even if an operator then retries that task.
    if _has_failed_once(node):
        return "not_sent"
    absences = {_predict_successor(_list_member_nodes(branch)[-1]) for branch in node.members.all}
    return min(absences, key=_STATES_BY_PRIORITY.index, default="not_found")


def _list_member_nodes(member: Branch) -> list[Step | Group]:
    """Return the nodes on which a chord waits. A task that a member's code has sent is none of them."""
    return [node for node in member.nodes if node.slot == member.nodes[0].slot]


def _predict_errback(node: Step | Group) -> Absence:
    if isinstance(node, Group) or _has_failed_once(node):
        return "not_found"
    if node.state in OPEN_STATES:
        return "pending"
    return "not_sent" if node.state == "succeeded" else "not_found"


def _has_failed_once(node: Step | Group) -> bool:
    if isinstance(node, Step):
        return any(attempt.state == "failed" for attempt in node.attempts)
    return any(_has_failed_once(item) for member in node.members.all for item in _list_member_nodes(member))
