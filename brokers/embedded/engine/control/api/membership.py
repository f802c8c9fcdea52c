"""Machines, consoles and credentials."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any

from msgspec import Meta, Struct

from brokers.embedded.engine.config import JoinResponse, NodeConfig
from brokers.embedded.engine.control.api.base import (
    Command,
    Integer,
    Table,
    declare,
)
from brokers.embedded.engine.control.discovery import MachineState
from brokers.embedded.engine.control.protocol import ATTACH_METHOD, DISCOVER_METHOD, JOIN_METHOD
from brokers.embedded.engine.credentials import Credential

_Port = Annotated[int, Meta(ge=1, le=65_535)]


class Invitation(Struct, frozen=True):
    invitation: str
    seconds: float


@declare("invite", "write", "called node")
class Invite(Command[Invitation]):
    """Create an invitation. A caller without an audit database passes a ``report``, which all machines store."""

    report: Table | None = None


@declare("note_invitation", "write", "called node")
class NoteInvitation(Command[None]):
    """Store the audit report of an invitation."""

    report: Table


@declare("note_removal", "write", "called node")
class NoteRemoval(NoteInvitation):
    """Store an audit report of ``mqconsole cluster shrink``."""


@declare("note_site_operation", "write", "called node")
class NoteSiteOperation(NoteInvitation):
    """Store an audit report of ``mqconsole standby``."""


@declare(DISCOVER_METHOD, "read", "called node", works_in_minority=True)
class Discover(Command[MachineState]):
    """Return the machine's state for cluster formation. It needs no majority."""


@declare(JOIN_METHOD, "write", timeout_s=30)
class Join(Command[JoinResponse]):
    """Add a machine with one node to the cluster, and return the argument for ``ClusterConfig.join``.

    A machine with the address of a lost machine replaces it and takes over its replicas. A machine that was
    admitted but has never started its node, such as a founder, gets its configuration even without a majority.
    """

    invitation: str
    host: str
    certificate: str
    amqp: _Port
    peer: _Port
    management: _Port
    format: Integer
    time: Integer
    zone: str = ""


@declare("remove_node", "write")
class RemoveNode(Command[None]):
    """Remove a node that has no replicas. It must be sent to another node."""

    node: str


@declare("reload_members", "write", "called node")
class ReloadMembers(Command[None]):
    """Reload the cluster's members from ``cluster.json``."""


@declare("announce_host", "write", "called node", timeout_s=5)
class AnnounceHost(Command[None]):
    """Report that the node ``id`` has moved to ``host``. The called node verifies that in the background."""

    id: Integer
    host: str


class ConnectedHosts(Struct, frozen=True):
    hosts: Mapping[str, str]


@declare("connected_hosts", "read", "called node", works_in_minority=True)
class GetConnectedHosts(Command[ConnectedHosts]):
    """Return the hosts of the nodes that the called node has a connection to, by node ID."""


class ConsoleHost(Struct, frozen=True):
    host: str


@declare("console_host", "read", timeout_s=30, needs_topology_lease=True)
class GetConsoleHost(Command[ConsoleHost]):
    """Return the address of the machine that runs the console, or an empty string if none is recorded."""

    MAJORITY_TIMEOUT_S = 15.0  # A failure ends the start of the console.


@declare("set_console_host", "write", timeout_s=30)
class SetConsoleHost(Command[None]):
    """Record the console's machine. Another ``console_token`` then fails with ``console-replaced``."""

    host: str
    token: str = ""


class Attachment(Struct, frozen=True):
    """The content of an attached home. It includes neither the cluster secret nor a machine's key."""

    is_current: bool
    cluster_id: str
    name: str
    next_id: int
    nodes: tuple[NodeConfig, ...]
    certificates: list[str]
    key: str
    password: str


@declare(ATTACH_METHOD, "write", timeout_s=5)
class Attach(Command[Attachment]):
    """Attach a console. This needs no majority, so that a console can start during an outage and show it.

    A caller that repeats it every ``ATTACH_INTERVAL_S`` identifies itself with ``console``.
    """

    console: str = ""


@declare("reports", "read", "called node", works_in_minority=True)
class ListReports(Command[dict[str, Any]]):
    """Return some of the machine's audit reports of one ``kind`` by time, except for the ``known`` times."""

    kind: str
    known: Sequence[str]


class RotationStep[Result](Command[Result]):
    """A step of the rotation ``id``, which must include all ``nodes``. See ``management.rotation``."""

    credential: Credential
    id: str
    nodes: Sequence[str]


class AcceptedValues(Struct, frozen=True):
    accepted: list[str]
    revoked_connections: int


@declare("rotation_status", "read", "called node", works_in_minority=True)
class RotationStatus(RotationStep[AcceptedValues]):
    """Return the fingerprints of the accepted values, and how many connections use another value."""


@declare("rotation_begin", "write", "called node")
class RotationBegin(RotationStep[dict[str, str]]):
    """Also accept the new ``value``. For certificates, generate a key instead, and return its ``certificate``."""

    value: str = ""


@declare("rotation_trust", "write", "called node")
class RotationTrust(RotationStep[None]):
    """Accept the next certificates of all machines, by host."""

    certificates: Mapping[str, str]


@declare("rotation_activate", "write", "called node")
class RotationActivate(RotationStep[None]):
    """Use the new value."""


@declare("rotation_reconnect", "write", "called node")
class RotationReconnect(RotationTrust):
    """Reconnect to the peers with the new credential, and let calls with the old one finish."""


@declare("rotation_retire", "write", "called node")
class RotationRetire(RotationStep[None]):
    """Reject the old values, and close the connections that authenticated with them."""


@declare("rotation_note", "write", "called node")
class RotationNote(RotationStep[None]):
    """Store a report for the audit log. Any machine may run the console."""

    report: Table
