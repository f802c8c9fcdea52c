"""Reads the steps that a task's message schedules after that task. This module has no I/O.

Celery embeds their signatures in the body. It is untrusted, and is read only if it is JSON.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from brokers.features.celery_tasks.messages import TaskMessage
from brokers.text.json_input import load_json

CHORD_UNLOCK: Final = "celery.chord_unlock"
"""The task that polls a chord's header, if the result backend cannot count its members."""
MAX_NESTING: Final = 24


class Slot(NamedTuple):
    """The place of a member in its group."""

    group_id: str
    number: int
    ends_in_group: bool = False
    """True for a chain that ends in a group. Celery gives that group's tasks the outer ID and their own indexes."""


@dataclass(frozen=True, slots=True)
class Call:
    """The signature of one task. A callback has no ID until it is sent."""

    name: str
    task_id: str = ""
    slot: Slot | None = None
    chord_body: Flow = ()
    callbacks: tuple[Flow, ...] = ()
    errbacks: tuple[Flow, ...] = ()


@dataclass(frozen=True, slots=True)
class Parallel:
    """A group, or the header of a chord."""

    members: tuple[Flow, ...]
    is_chord: bool = False
    as_member: Call | None = None
    """Set if it is the end of a member of another group."""


Flow = tuple[Call | Parallel, ...]
"""Steps that run one after another."""


@dataclass(frozen=True, slots=True)
class Canvas:
    """The signatures in one message."""

    call: Call
    chain: Flow = ()
    polled_group_id: str = ""
    """Set for ``CHORD_UNLOCK``."""
    is_readable: bool = True
    """False if the body is not JSON, or is truncated. Only the headers were read then."""

    @property
    def member(self) -> Call | None:
        """The call that makes this task part of a group. Of a chain, only the last task names the group."""
        return self.call if self.call.slot else find_member(self.chain)

    def list_group_ids(self) -> Iterator[str]:
        """Yield the groups that contain or concern this task, from the inside."""
        if self.polled_group_id:
            yield self.polled_group_id
        member = self.member
        while member is not None and member.slot is not None:
            yield member.slot.group_id
            member = find_member(member.chord_body)


def find_member(flow: Flow) -> Call | None:
    """Return the last call of ``flow`` if it reports to a group."""
    last = flow[-1] if flow else None
    if isinstance(last, Parallel):
        return last.as_member
    return last if last is not None and last.slot else None


def list_first_calls(*flows: Flow) -> Iterator[Call]:
    """Yield the calls that Celery sends when it starts ``flows``."""
    for flow in flows:
        match flow:
            case (Call() as call, *_):
                yield call
            case (Parallel(members), *_):
                yield from list_first_calls(*members)


def read_text(fields: Mapping[str, object], name: str) -> str:
    value = fields.get(name)
    return value if isinstance(value, str) else ""


def read_canvas(message: TaskMessage) -> Canvas:
    """Return the signatures in an unmasked message."""
    headers = message.row["headers"]
    name = read_text(headers, "task") or message.task.name
    slot = _read_slot(headers, "group")
    try:
        match load_json(message.row["payload"]):
            case [[str(group_id), *_], _, _] if name == CHORD_UNLOCK:
                return Canvas(Call(name, message.task_id), polled_group_id=group_id)
            case [_, _, dict(embedded)]:
                pass
            case dict(embedded) if message.task.protocol == 1:
                slot = _read_slot(embedded, "group")
            case _:
                raise ValueError("the body follows no protocol of Celery")
        call = Call(
            name=name,
            task_id=message.task_id,
            slot=slot,
            chord_body=_read_flow(embedded.get("chord"), 0),
            callbacks=_read_flows(embedded.get("callbacks"), 0),
            errbacks=_read_flows(embedded.get("errbacks"), 0),
        )
        return Canvas(call, _read_chain(embedded, 0))
    except ValueError, RecursionError:
        return Canvas(Call(name, message.task_id, slot), is_readable=False)


def _read_slot(fields: Mapping[str, object], id_name: str) -> Slot | None:
    # A chord's body has the ID of the header's group too, but no index.
    group_id = read_text(fields, id_name)
    number = fields.get("group_index")
    return Slot(group_id, number) if group_id and isinstance(number, int) else None


def _read_chain(fields: Mapping[str, object], depth: int) -> Flow:
    """Return the rest of a chain, which Celery stores in reverse order."""
    return tuple(step for flow in reversed(_read_flows(fields.get("chain"), depth)) for step in flow)


def _read_flows(signatures: object, depth: int) -> tuple[Flow, ...]:
    items = signatures if isinstance(signatures, list) else [signatures]
    return tuple(flow for item in items if (flow := _read_flow(item, depth)))


def _read_flow(signature: object, depth: int) -> Flow:
    if not isinstance(signature, dict):
        return ()
    if depth > MAX_NESTING:
        raise ValueError("the signatures are nested too deeply")
    depth += 1
    options = _read_table(signature, "options")
    arguments = _read_table(signature, "kwargs")
    flow: Flow
    match signature.get("subtask_type"):
        case "chain":
            flow = tuple(step for part in _read_flows(arguments.get("tasks"), depth) for step in part)
        case "group":
            as_member = None
            if slot := _read_slot(options, "group_id"):
                chord_body = _read_flow(options.get("chord"), depth)
                as_member = Call("", slot=slot._replace(ends_in_group=True), chord_body=chord_body)
            flow = _run_in_parallel(_read_flows(arguments.get("tasks"), depth), as_member=as_member)
        case "chord":
            header = _run_in_parallel(_read_flows(arguments.get("header"), depth), is_chord=True)
            flow = header + _read_flow(arguments.get("body"), depth)
        case _:
            call = Call(
                name=read_text(signature, "task"),
                task_id=read_text(options, "task_id"),
                slot=_read_slot(options, "group_id"),
                chord_body=_read_flow(options.get("chord"), depth),
                callbacks=_read_flows(options.get("link"), depth),
                errbacks=_read_flows(options.get("link_error"), depth),
            )
            flow = (call,)
    return flow + _read_chain(options, depth)


def _run_in_parallel(
    flows: tuple[Flow, ...], *, is_chord: bool = False, as_member: Call | None = None
) -> Flow:
    members: list[Flow] = []
    for flow in flows:
        match flow:
            case (Parallel(inner),):  # Celery merges a group into the group that contains it.
                members += inner
            case _:
                members.append(flow)
    return (Parallel(tuple(members), is_chord, as_member),) if members else ()


def _read_table(fields: Mapping[str, object], name: str) -> Mapping[str, object]:
    value = fields.get(name)
    return value if isinstance(value, dict) else {}
