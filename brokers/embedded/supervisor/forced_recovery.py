"""``mqconsole cluster recover``: recover from the remaining replicas after losing a majority.

Without lost nodes, it recovers a cluster in which too many logs are outdated or damaged to elect leaders. It
needs no console, database or leader. Every step is idempotent, so an interrupted recovery is simply run
again.

First, all surviving nodes report their replicas, and the command lists the possible data loss. Nothing has
changed yet.

Second, each node stores the report, excludes the lost nodes and restarts. The restart closes client
connections, because their deliveries and pending confirms use positions and serial numbers that a shorter log
will reuse.

Third, the metadata group resumes from its most complete replica, without the lost nodes.

Finally, so does each queue that has no majority. Its other replicas rejoin as learners.
"""

from __future__ import annotations

import asyncio
import getpass
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from brokers.embedded.engine.config import (
    INVITATIONS,
    RECOVERIES,
    REMOVALS,
    ROTATIONS,
    SITE_OPERATIONS,
    ClusterConfig,
)
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.api import Survivor
from brokers.embedded.engine.control.client import ControlClient
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.log_files import log_dir
from brokers.embedded.engine.node.cluster.survivors import (
    has_majority,
    most_complete,
    survivors_by_group,
)
from brokers.embedded.supervisor.home import HomeLock, terminate_orphaned_nodes
from brokers.embedded.supervisor.nodes import node_process_spec
from brokers.embedded.supervisor.supervisor import Supervisor
from brokers.text.json_input import load_json

STEP_TIMEOUT_S: Final = 180.0
"""Time limit per node and step. With 10,000 queues, a node takes about one minute to start."""
CALL_TIMEOUT_S: Final = 3600.0
"""Time limit for one control call, which may read the node's entire log."""

Responses = Mapping[str, api.Survivors]
"""Maps each node's name to the state of its replicas, as the ``survivors`` control call reports it."""


class RecoveryFailed(Exception):
    """Recovery failed. The message gives the reason and the next step."""


def new_report(config: ClusterConfig, **extra: object) -> dict[str, Any]:
    """Return an audit record of a CLI command: ``at`` (Unix ms), ``who``, ``machine`` and ``extra``."""
    user = os.environ.get("SUDO_USER") or getpass.getuser()
    return {"at": int(time.time() * 1000), "who": user, "machine": config.host, **extra}


def recovery_reports(home: Path) -> list[dict[str, Any]]:
    """Return this machine's audit records of forced recoveries, with the lost nodes and the data loss."""
    return _load_reports(home, RECOVERIES)


def invitation_reports(home: Path) -> list[dict[str, Any]]:
    """Return this machine's audit records of ``mqconsole cluster invite``."""
    return _load_reports(home, INVITATIONS)


def rotation_reports(home: Path) -> list[dict[str, Any]]:
    """Return this machine's audit records of ``mqconsole cluster rotate``, with ``credential`` and ``state``."""
    return _load_reports(home, ROTATIONS)


def removal_reports(home: Path) -> list[dict[str, Any]]:
    """Return this machine's audit records of ``mqconsole cluster shrink``, with ``nodes`` and ``state``."""
    return _load_reports(home, REMOVALS)


def site_reports(home: Path) -> list[dict[str, Any]]:
    """Return this machine's audit records of ``mqconsole standby``, with ``operation`` and ``state``."""
    return _load_reports(home, SITE_OPERATIONS)


def _load_reports(home: Path, kind: str) -> list[dict[str, Any]]:
    return [
        load_json(path.read_bytes()) for path in sorted(ClusterConfig.reports_dir(home, kind).glob("*.json"))
    ]


def recover(home: Path, lost: Sequence[str], confirmed: bool, echo: Callable[[str], None]) -> None:
    """Report the data loss from abandoning the ``lost`` nodes, and recover if ``confirmed``.

    This machine's surviving nodes are started temporarily if they are not running. Raises ``RecoveryFailed``,
    ConfigError, HomeError or StartFailed.
    """
    config = ClusterConfig.load(home)
    config.require_local_nodes()
    recovery = ForcedRecovery(config, lost, echo)
    if not recovery.local_nodes:
        raise RecoveryFailed(
            "all nodes on this machine are listed as lost: run this command on a surviving machine"
        )
    if HomeLock.holder(home) is not None:
        asyncio.run(recovery.run(confirmed))
        return

    async def run_with_local_nodes() -> None:
        await terminate_orphaned_nodes(config)
        # the output is still written to supervisor.log
        supervisor = Supervisor(log_dir(home), lambda text: None)
        try:
            for name in recovery.local_nodes:
                await supervisor.start(node_process_spec(config, name))
            await supervisor.until_stopped(recovery.run(confirmed))
        finally:
            await supervisor.stop()
            supervisor.close()

    lock = HomeLock.acquire(home, "cluster recover")
    try:
        asyncio.run(run_with_local_nodes())
    finally:
        lock.release()
    if confirmed:
        echo("First restart this machine's nodes with 'mqconsole run' or 'mqconsole cluster run'.")


class ForcedRecovery:
    """Recovers a cluster that has permanently lost its majority, from the surviving replicas.

    The nodes must run under a supervisor that restarts them when they exit.
    """

    def __init__(self, config: ClusterConfig, lost: Sequence[str], echo: Callable[[str], None]) -> None:
        self._config = config
        self._lost = sorted(set(lost))
        self._echo = echo
        self._control = ControlClient.from_config(config)
        self._surviving_nodes = {node.id: node.name for node in config.nodes if node.name not in lost}
        self.local_nodes = [node.name for node in config.local_nodes if node.name not in lost]
        self._last_message: dict[tuple[str, int], int] = {}
        """Maps (node name, Raft group ID) to the timestamp of the last message in that replica's log."""

    async def run(self, confirmed: bool) -> None:
        """Report the possible data loss, and recover if ``confirmed``. Raises ``RecoveryFailed``."""
        responses = await self._collect_replica_states()
        topology = self._newest_topology(responses)
        lost = await self._validate_lost_nodes(responses, topology.nodes)
        # Reuse the report of an interrupted recovery: groups that were already forced now look complete. A
        # recovery without lost nodes can be needed repeatedly, so an earlier report does not identify it.
        # Neither do the names alone, because a replacement keeps the name of the node that it replaces.
        is_resumed = bool(lost) and lost.items() <= self._config.lost.items()
        earlier_reports = [
            item for item in recovery_reports(self._config.home) if is_resumed and item["lost"] == self._lost
        ]
        missing = (
            earlier_reports[-1]["missing"]
            if earlier_reports
            else list(self._describe_losses(responses, topology.queues))
        )
        report = (
            earlier_reports[-1]
            if earlier_reports
            else new_report(self._config, lost=self._lost, missing=missing)
        )
        if not missing and not lost:
            raise RecoveryFailed(
                "the topology and all queues have a majority, so there is nothing to recover"
            )
        if not missing:
            raise RecoveryFailed(
                "the topology and all queues have a majority without these nodes, so no recovery is "
                "needed: remove them on the Nodes page"
            )
        self._echo(
            f"Permanently lost: {', '.join(lost) or 'no node'}. Surviving: "
            f"{', '.join(self._surviving_nodes.values())}.\n"
        )
        self._echo("\n".join(f"  {line}" for line in missing))
        self._echo(
            "\n"
            "Messages acknowledged after these times may be redelivered, and messages that other "
            "queues\n"
            "forwarded since then (dead letters, delayed messages) may be missing.\n"
            "Queues with a majority lose nothing.\n"
        )
        if lost:
            self._echo("The lost nodes must never run again: together they would form a second cluster.\n")
        if any(item.damaged for group in survivors_by_group(responses.values()).values() for item in group):
            self._echo(
                "A log is damaged or outdated. Unreadable data is dropped: keep a copy of MQ_HOME/cluster.\n"
            )
        if any(response.damaged_records for response in responses.values()):
            self._echo(
                "A log has damaged records. A queue that needs one stays fenced until you salvage it: see "
                "'mqconsole cluster status' after the recovery.\n"
            )
        if not confirmed:
            self._echo(
                "Nothing was changed. To recover, run this command again with --yes. This closes "
                "all connections."
            )
            return
        try:
            await self._exclude_and_restart(responses, lost, report)
            await self._force_recovery()
        except ControlError as error:
            raise RecoveryFailed(
                f"{error.text}; run the same command again to resume the recovery"
            ) from error
        self._echo(
            f"Recovered. The report is in {ClusterConfig.reports_dir(self._config.home, RECOVERIES)} and "
            "will be added to the audit log.\n"
            f"Next: {'add machines or nodes, spread replicas (Nodes page), ' if lost else ''}create a "
            "backup."
        )

    # -- inspection

    async def _collect_replica_states(self) -> Responses:
        for name in self._surviving_nodes.values():
            # local nodes may still be starting
            if name not in self.local_nodes and not await self._is_running(name):
                raise RecoveryFailed(
                    f"{name} is not listed as lost but does not respond. Start it (mqconsole cluster run on "
                    "its machine), or list it with --lost if its disk is gone"
                )
        for name, stamps in (await self._poll_nodes("read its log", api.VerifyLog())).items():
            self._last_message |= {(name, group): stamp for group, stamp in stamps}
        if self._lost:
            return await self._poll_nodes("answer", api.ListSurvivors())
        # A node learns from its peers that its log is outdated.
        return await self._poll_nodes(
            "connect to all other nodes",
            api.ListSurvivors(),
            lambda name, response: len(response.connected) == len(self._surviving_nodes) - 1,
        )

    def _newest_topology(self, responses: Responses) -> api.Survivors:
        """Return the response of the node with the most complete metadata replica."""
        newest = responses[
            self._surviving_nodes[most_complete(survivors_by_group(responses.values())[METADATA_GROUP]).node]
        ]
        if not newest.nodes:
            raise RecoveryFailed("no surviving node has the topology: restore a backup into a new cluster")
        return newest

    async def _validate_lost_nodes(self, responses: Responses, members: Mapping[str, int]) -> dict[str, int]:
        """Verify that exactly the listed nodes are absent. Return their IDs by name."""
        known = {**self._config.lost, **{node.name: node.id for node in self._config.nodes}, **members}
        for name in self._lost:
            if name not in known:
                raise RecoveryFailed(
                    f"the cluster has no node {name!r}; its nodes are {', '.join(sorted(members))}"
                )
            if any(
                known[name] in response.connected for response in responses.values()
            ) or await self._is_running(name):
                raise RecoveryFailed(
                    f"{name} is still running. If its data is lost, stop mqconsole on its machine first"
                )
        if unknown := sorted(members.keys() - {*self._lost, *self._surviving_nodes.values()}):
            raise RecoveryFailed(
                f"{', '.join(unknown)} is also a cluster member: list it with --lost, or run this command "
                "on its machine"
            )
        if non_members := sorted(set(self._surviving_nodes.values()) - members.keys()):
            raise RecoveryFailed(
                f"{', '.join(non_members)} is not a full member: stop it, and list it with --lost"
            )
        return {name: known[name] for name in self._lost}

    async def _is_running(self, name: str) -> bool:
        try:
            await self._call(name, api.Ping())
        except ControlError:
            return False
        return True

    def _describe_losses(self, responses: Responses, queues: Sequence[tuple[int, str, str]]) -> Iterator[str]:
        groups = survivors_by_group(responses.values())
        if not has_majority(groups[METADATA_GROUP]):
            yield (
                "The topology resumes from "
                f"{self._describe_source(most_complete(groups[METADATA_GROUP]))}. Changes that were not "
                "replicated to it are undone: queues declared since then are lost, with their "
                "messages."
            )
            listed = {METADATA_GROUP, *(group for group, _, _ in queues)}
            if unlisted := {group for (_, group), stamp in self._last_message.items() if stamp} - listed:
                yield (
                    f"Queues that have messages on disk but are not in that topology: {len(unlisted)}. "
                    "Their names are unknown, and their logs will be deleted."
                )
        for group, vhost, name in sorted(queues, key=lambda queue: (queue[1], queue[2])):
            survivors = groups.get(group, [])
            if not has_majority(survivors):
                yield f"Queue {name!r} in {vhost!r} {self._describe_queue_loss(survivors)}."

    def _describe_queue_loss(self, survivors: Sequence[Survivor]) -> str:
        if not any(survivor.last for survivor in survivors):
            return "has no readable replica: all its messages are lost, and it resumes empty"
        best = most_complete(survivors)
        complete_until = max(survivor.complete_until for survivor in survivors)
        last = max(complete_until, self._last_message.get((self._surviving_nodes[best.node], best.group), 0))
        if not last:
            return (
                f"resumes from {self._describe_source(best)}: no messages were replicated to it, so any "
                "messages are lost"
            )
        completeness = (
            f"verified complete until {_format_time(complete_until)}"
            if complete_until
            else "not verified complete"
        )
        missing = f"messages published since {_format_time(last)} may be missing"
        return f"resumes from {self._describe_source(best)}: {missing} ({completeness})"

    def _describe_source(self, best: Survivor) -> str:
        return self._surviving_nodes[best.node] + (
            ", whose log is outdated or damaged" if best.damaged else ""
        )

    # -- recovery

    async def _exclude_and_restart(
        self, before: Responses, lost: Mapping[str, int], report: Mapping[str, Any]
    ) -> None:
        for name in self._surviving_nodes.values():
            await self._call(name, api.DeclareLost(lost, report))
        for name in self._surviving_nodes.values():
            await self._call(name, api.Shutdown())
        await self._poll_nodes(
            "start again",
            api.ListSurvivors(),
            lambda name, response: response.boot != before[name].boot,
        )

    async def _force_recovery(self) -> None:
        await self._force_single_voter([METADATA_GROUP])
        responses = await self._poll_nodes(
            "learn the topology", api.ListSurvivors(), lambda name, response: response.current
        )
        next_group = max(survivors_by_group(responses.values())) + 1
        await self._call(self.local_nodes[0], api.GiveUpNodes(next_group, keep_nodes=not self._lost))
        await self._force_single_voter([group for group, _, _ in self._newest_topology(responses).queues])

    async def _force_single_voter(self, group_ids: Sequence[int]) -> None:
        """Reduce each group without a majority to one voter, and wait until it is elected."""
        groups = survivors_by_group((await self._poll_nodes("answer", api.ListSurvivors())).values())
        waiting = [group for group in group_ids if not has_majority(groups.get(group, []))]
        forced = {}
        for group in waiting:
            survivors = groups.get(group, [])
            node = self._surviving_nodes[most_complete(survivors).node] if survivors else self.local_nodes[0]
            term = forced[node, group] = max((survivor.term for survivor in survivors), default=0)
            await self._call(node, api.ForceSingleVoter(group, term))
            for other in survivors:
                if other.required_index > most_complete(survivors).last:
                    await self._call(self._surviving_nodes[other.node], api.AcceptLoss([group]))

        def has_elected(name: str, response: api.Survivors) -> bool:
            # The forced entry uses the next term; a later term starts only once that entry is on disk.
            return all(
                survivor.last_term > forced[name, survivor.group] + 1
                for survivor in response.survivors
                if (name, survivor.group) in forced
            )

        await self._poll_nodes("elect leaders", api.ListSurvivors(), has_elected)

    async def _poll_nodes[Result](
        self,
        action: str,
        command: api.Command[Result],
        is_done: Callable[[str, Result], bool] | None = None,
    ) -> dict[str, Result]:
        """Poll each surviving node until ``is_done`` accepts its response. Return the responses."""
        responses = {}
        for name in self._surviving_nodes.values():
            deadline = time.monotonic() + STEP_TIMEOUT_S
            while True:
                try:
                    responses[name] = await self._call(name, command)
                    detail = "see its log"
                    if is_done is None or is_done(name, responses[name]):
                        break
                except ControlError as error:
                    detail = error.text
                if time.monotonic() > deadline:
                    raise RecoveryFailed(
                        f"{name} did not {action} within {STEP_TIMEOUT_S:g} s ({detail}); fix the cause and "
                        "run this command again"
                    )
                await asyncio.sleep(0.2)
        return responses

    async def _call[Result](self, node: str, command: api.Command[Result]) -> Result:
        return await asyncio.to_thread(lambda: self._control.send(command, node=node, timeout=CALL_TIMEOUT_S))


def _format_time(stamp: int) -> str:
    return f"{datetime.fromtimestamp(stamp // 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
