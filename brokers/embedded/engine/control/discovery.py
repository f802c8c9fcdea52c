"""The wire format of the ``discover`` call, with which a machine reports its state (see ``core.formation``)."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from msgspec import UNSET, Struct, UnsetType

from brokers.embedded.engine.config import ConfigError, NodeConfig
from brokers.embedded.engine.control.protocol import ControlError, bad_request, validate
from brokers.embedded.engine.core.formation import Applicant, EmptyMachine, Member


class MachineState(Struct, frozen=True):
    """A discovery response: ``empty`` if the machine has no data yet, or ``member`` if it is in a cluster."""

    empty: EmptyMachine | UnsetType = UNSET
    member: Member | UnsetType = UNSET


def encode_answer(answer: EmptyMachine | Member) -> dict[str, Any]:
    return {"empty" if isinstance(answer, EmptyMachine) else "member": asdict(answer)}


def parse_answer(data: Any) -> EmptyMachine | Member:
    """Parse a result of ``encode_answer``, ignoring unknown fields. Raise ``ControlError`` if it is invalid."""
    try:
        state = validate(data, MachineState)
        empty = state.empty
        if empty is UNSET:
            if state.member is UNSET:
                raise bad_request("the machine is neither empty nor a member")
            return state.member
        if empty.promise is not None and not empty.promise.founders:
            raise bad_request("the formation plan has no founders")
        for machine in (empty.machine, *(empty.promise.founders if empty.promise else ())):
            node_config(machine).validate()
    except (ConfigError, ControlError) as error:
        raise bad_request(f"the machine's state is invalid: {error!r:.200}") from error
    return empty


def node_config(machine: Applicant, node_id: int = 0, name: str = "the new node") -> NodeConfig:
    return NodeConfig(
        node_id, name, machine.host, machine.amqp, machine.peer, machine.management, machine.certificate
    )
