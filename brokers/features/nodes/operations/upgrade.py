"""Rolling upgrade: drain each machine in turn, wait for the operator to upgrade it, then return it to service."""

from __future__ import annotations

from collections.abc import Collection, Generator, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import ClassVar, Final

from pydantic import Field

from brokers import models
from brokers.adapters.installation import node_build
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.nodes import Nodes
from brokers.domain.counts import Count
from brokers.domain.effects import Effect
from brokers.domain.types import ClusterUpdate, Node, Queue
from brokers.framework.operations.base import (
    WRITES_CLUSTER,
    BackgroundOperation,
    Job,
    Plan,
    PreconditionFailed,
    Step,
    refuse_if,
)
from brokers.framework.operations.cluster_checks import (
    ELECTION_TIMEOUT_S,
    format_names,
    format_queue_names,
    in_memory_queues,
    majority_warnings,
    memory_warning,
)
from brokers.framework.operations.parameters import Internal, Name, Parameters
from brokers.framework.operations.readback import differences
from brokers.framework.operations.results import Cursor, OmitIfNone, Result
from brokers.system.polling import Poller
from brokers.text.installation import format_upgrade_command, is_container
from brokers.text.translatable import gettext as _
from brokers.text.translatable import gettext_lazy, gettext_noop

POLL_INTERVAL_S: Final = 2.0
"""The interval is long because the operation mostly waits for the operator."""


@dataclass(frozen=True, slots=True)
class Machine:
    address: str
    nodes: list[str]
    start: str
    """The command that starts mqconsole there."""


class UpgradeParameters(Parameters):
    version: Name = Field(
        default="", description="Target version. Default: the version of the first upgraded machine."
    )
    before: Internal[str] = Field(
        default="", description="Version before the upgrade, if all machines ran the same one."
    )
    machines: Internal[list[Machine]] = Field(default=[], description="Machines to upgrade, in order.")


class UpgradeResult(Result):
    done: int
    version: str


class UpgradeCursor(Cursor):
    done: int = 0
    """The number of upgraded machines."""
    version: OmitIfNone[str] = None
    """The target version. It is None before the first step, and empty until a machine has returned with it."""


class Upgrade(BackgroundOperation[UpgradeParameters, UpgradeResult, UpgradeCursor]):
    """Upgrades all machines to ``version``, or to the version with which the first machine returns.

    The plan sets ``machines`` in upgrade order, and ``before`` if all machines run the same version.
    """

    name: ClassVar[str] = "upgrade"
    title = gettext_lazy("Upgrade")
    success_message = gettext_noop("All machines run %(version)s.")
    access = WRITES_CLUSTER
    required_capability = "restart_node"
    parameter_model = UpgradeParameters
    result_model = UpgradeResult
    cursor_model = UpgradeCursor
    unit: ClassVar[str] = ""
    runs_on_cluster = True  # a drained machine stays drained until it is returned to service
    must_halt = True
    has_instructions = True
    verify_timeout_s = ELECTION_TIMEOUT_S

    def _build_plan(
        self, row: models.Cluster, cluster: Cluster, params: UpgradeParameters
    ) -> Plan[UpgradeParameters]:
        snapshot = cluster.status()
        version = params.version
        by_version = machines_by_version(snapshot.nodes)
        basis = {"versions": by_version}
        _check_can_upgrade(snapshot, by_version, version)
        machines = _upgrade_order(snapshot.nodes, cluster.node_control(), version)
        lines = (
            _("The machines will be upgraded in this order: %s.")
            % format_names([machine.address for machine in machines]),
            _(
                "Each machine first transfers its leadership. You are then prompted to install the new "
                "version there and restart it. The next machine follows once it has caught up."
            ),
            _("Clients connected to a machine need the address of another one."),
            _(
                "You can roll back until the last machine is upgraded: cancel this operation and start "
                "another upgrade to the previous version."
            ),
        )
        before = "" if version else next(iter(by_version))
        resolved = params.replace(before=before, machines=machines)
        effects = [Effect("pause", "node", count=Count.exact(len(snapshot.nodes)))]
        return Plan(lines, tuple(_warnings(snapshot, machines)), basis, resolved, effects=effects)

    def steps(
        self, cluster: Cluster, job: Job[UpgradeParameters, UpgradeCursor]
    ) -> Generator[Step[UpgradeCursor], None, UpgradeResult]:
        machines = job.params.machines
        done = job.cursor.done
        version = job.cursor.version or job.params.version
        poller = Poller(POLL_INTERVAL_S, is_resumed=job.cursor.version is not None)
        while done < len(machines):
            snapshot = cluster.status()
            machine = _with_current_nodes(machines[done], snapshot)
            if not machine.nodes:
                done += 1
                continue
            running_version = _version_of(snapshot, machine.nodes)
            upgraded = (
                running_version == version if version else running_version not in ("", job.params.before)
            )
            note = _blocking_condition(snapshot, () if upgraded else machine.nodes, machine.nodes)
            if note is None and not upgraded:
                note = _drain_machine(cluster.node_control(), snapshot, machine) or _upgrade_instructions(
                    machine, version
                )
            elif note is None:
                _return_machine_to_service(cluster.node_control(), machine)
                done += 1
                version = running_version
                note = _("%(machine)s runs %(version)s") % {"machine": machine.address, "version": version}
            yield Step(UpgradeCursor(done=done, version=version), done, len(machines), 0, note)
            poller.sleep()
        return UpgradeResult(done=done, version=version)

    def verify_result(
        self, cluster: Cluster, params: UpgradeParameters, result: UpgradeResult
    ) -> Iterable[str]:
        upgraded = {machine.address for machine in params.machines}
        for node in cluster.status().nodes:
            if not node.running:
                yield _("%s is not running.") % node.name
            elif node.version != result.version:
                yield from differences(node.name, node, {"version": result.version})
            elif node.machine in upgraded and node.state != "running":
                yield _("%s is still in maintenance mode.") % node.name

    def halt(self, cluster: Cluster, job: Job[UpgradeParameters, UpgradeCursor]) -> None:
        for machine in job.params.machines[job.cursor.done :][:1]:
            _return_machine_to_service(cluster.node_control(), _with_current_nodes(machine, cluster.status()))


def machines_by_version(nodes: Iterable[Node]) -> dict[str, list[str]]:
    """Return the machines that run each version, based on the nodes that report one."""
    machine_sets: dict[str, dict[str, None]] = {}
    for node in sorted(nodes, key=lambda node: node.id):
        if node.version:
            machine_sets.setdefault(node.version, {})[node.machine] = None
    return {version: list(machines) for version, machines in machine_sets.items()}


def _check_can_upgrade(snapshot: ClusterUpdate, by_version: Mapping[str, list[str]], version: str) -> None:
    if is_container():
        # A StatefulSet chooses the order itself, and images of one release report the same version.
        raise PreconditionFailed(
            _(
                "Containers are upgraded by replacing their image. On Kubernetes, run helm upgrade. With several "
                "node containers, replace one at a time, each after running in it: mqconsole cluster prepare-stop"
            )
        )
    if len({node.machine for node in snapshot.nodes}) == 1:
        raise PreconditionFailed(
            _(
                "All nodes are on one machine. Stop mqconsole, install the new version, and start it again "
                "with: mqconsole run"
            )
        )
    refuse_if(_unavailable_notice(snapshot))
    if version and version not in by_version:
        raise PreconditionFailed(
            _("No machine runs %(version)s. Running versions: %(versions)s.")
            % {
                "version": version,
                "versions": ", ".join(by_version),
            }
        )
    if version and len(by_version) == 1:
        raise PreconditionFailed(_("All machines run %s.") % version)
    if not version and len(by_version) > 1:
        raise PreconditionFailed(
            _("The machines run different versions. Choose the target version: %s.") % ", ".join(by_version)
        )


def _upgrade_order(nodes: Iterable[Node], control: Nodes, version: str) -> list[Machine]:
    """Return the machines that do not run ``version``. The console's own is last, as it guides the upgrade."""
    names: dict[str, list[str]] = {}
    for node in sorted(nodes, key=lambda node: node.id):
        names.setdefault(node.machine, []).append(node.name)
    pending = {node.machine for node in nodes if not version or node.version != version}
    local = {
        address for address in pending if any(control.process(name) is not None for name in names[address])
    }
    return [
        Machine(address, names[address], start="make run" if address in local else "make nodes")
        for address in sorted(pending, key=lambda address: (address in local, list(names).index(address)))
    ]


def _with_current_nodes(machine: Machine, snapshot: ClusterUpdate) -> Machine:
    """Return ``machine`` with its current nodes, because a node that fails to upgrade may be replaced."""
    return replace(machine, nodes=[node.name for node in snapshot.nodes if node.machine == machine.address])


def _warnings(snapshot: ClusterUpdate, machines: Iterable[Machine]) -> Iterator[str]:
    in_memory: list[Queue] = []
    for machine in machines:
        yield from majority_warnings(snapshot, *machine.nodes)
        queues = [queue for name in machine.nodes for queue in in_memory_queues(snapshot.queues, name)]
        in_memory += [queue for queue in queues if not queue.is_internal]
    if in_memory:
        yield memory_warning(in_memory)


def _version_of(snapshot: ClusterUpdate, names: Collection[str]) -> str:
    """Return the version that all nodes ``names`` run, or ``""`` if one is down or differs."""
    node_versions = {
        (node.version or "") if node.running else "" for node in snapshot.nodes if node.name in names
    }
    return node_versions.pop() if len(node_versions) == 1 else ""


def _unavailable_notice(snapshot: ClusterUpdate, drained: Collection[str] = ()) -> str | None:
    """Return a notice about the nodes, other than ``drained``, that are not in service, or None."""
    names = [node.name for node in snapshot.nodes if node.state != "running" and node.name not in drained]
    if not names:
        return None
    return _("All nodes must be running. Start these or return them to service first: %s.") % format_names(
        names
    )


def _blocking_condition(
    snapshot: ClusterUpdate, offline: Collection[str], drained: Collection[str]
) -> str | None:
    """Return why the upgrade must wait before it stops a machine, or None. Ignores ``offline`` replicas."""
    if missing := _unavailable_notice(snapshot, drained):
        return missing
    lagging = [
        queue
        for queue in snapshot.queues
        if queue.replicated
        and any(not queue.is_caught_up(replica) for replica in queue.replicas if replica.node not in offline)
    ]
    return _("Replicas are catching up: %s") % format_queue_names(lagging) if lagging else None


def _drain_machine(control: Nodes, snapshot: ClusterUpdate, machine: Machine) -> str | None:
    """Drain a machine's nodes. Return a progress note, or None when they are drained."""
    if any(node.state == "starting" for node in snapshot.nodes if node.name in machine.nodes):
        return _("%s is starting") % machine.address
    running = [node for node in snapshot.nodes if node.running and node.name in machine.nodes]
    statuses = [
        control.drain_status(node.name) if node.state == "draining" else control.drain(node.name)
        for node in running
    ]
    if all(drain.done for drain in statuses):
        return None
    return _("%s is transferring leadership") % machine.address


def _upgrade_instructions(machine: Machine, version: str) -> str:
    text = _("On %(machine)s, stop mqconsole and restart it with %(version)s, for example:") % {
        "machine": machine.address,
        "version": version or _("the new version"),
    }
    return f"{text}\n{format_upgrade_command(version, machine.start, node_build())}"


def _return_machine_to_service(control: Nodes, machine: Machine) -> None:
    for name in machine.nodes:
        control.undrain(name)
