"""Keeps this machine's ``cluster.json`` in sync with the metadata, and admits new machines by invitation.

An invitation is a single-use secret that expires after an hour. It authenticates the joining machine and the
cluster to each other, over a connection on which neither knows the other's certificate yet.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import time
from collections.abc import Set
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from brokers.embedded.engine import resolver
from brokers.embedded.engine.config import (
    INVITATIONS,
    LOOPBACK,
    REMOVALS,
    SITE_OPERATIONS,
    ClusterConfig,
    ConfigError,
    JoinResponse,
    NodeConfig,
)
from brokers.embedded.engine.control import api, protocol
from brokers.embedded.engine.control.join_secret import check_presented_certificate
from brokers.embedded.engine.control.protocol import (
    JOIN_SECRET,
    ControlError,
    auth_failed,
    bad_params,
    conflict,
)
from brokers.embedded.engine.control.text_codes import TextCode, coded_text
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.placement import group_size, improve_spread, requested_group_size
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.credentials import Credential
from brokers.embedded.engine.hosts import host_and_port
from brokers.embedded.engine.node.cluster.admissions import (
    addressable_nodes,
    find_admitted,
    join_response,
    known_nodes,
    replaced_nodes,
)
from brokers.embedded.engine.node.cluster.discovery import record_removals
from brokers.embedded.engine.node.cluster.notices import Notice, send_notice
from brokers.embedded.engine.node.cluster.rpc import Api, Committer, parse_report_time
from brokers.embedded.engine.node.cluster.survivors import has_majority, most_complete, survivors_by_group
from brokers.embedded.engine.node_names import name_for_host, numbered_name
from brokers.system.environment import MAX_NODES, ZONE_PATTERN

if TYPE_CHECKING:
    from brokers.embedded.engine.node.layers import ClusterComponents
    from brokers.embedded.engine.node.local_node import Credentials

INVITATION_TTL_S: Final = 3600.0
MAX_CLOCK_SKEW_S: Final = 30.0
"""Maximum clock skew of a joining machine."""
PORT_CHECK_TIMEOUT_S: Final = 3.0
"""Time for the cluster port of a joining machine to accept a connection."""
FIRST_CONNECTION_TIMEOUT_S: Final = 20.0
"""Time for a joined node to start and connect, after which a warning is logged."""
RETRY_DELAY_S: Final = 10.0
"""Delay before a failed replica placement is retried."""

_log = logging.getLogger(__name__)


class Machines(Api):
    """Tracks the machines of the cluster, and handles invitations and joins."""

    def __init__(self, cluster: ClusterComponents, committer: Committer, credentials: Credentials) -> None:
        super().__init__(cluster.metadata)
        self._local = cluster.local
        self._credentials = credentials
        self._scheduler = cluster.scheduler
        self._directory = cluster.directory
        self._peers = cluster.peers
        self._replication = cluster.replication
        self._calls = cluster.calls
        self._commit = committer.commit
        self._invitations: dict[str, tuple[bytes, float, bytes | None]] = {}
        """The secret and the creation time of each invitation, and the join key with which it ends."""
        self._sync_task: asyncio.Task[None] | None = None
        self._needs_sync = False
        self._is_metadata_current = False
        """True once the metadata is at least as recent as the start of this process."""
        self._placement_tasks: set[asyncio.Task[None]] = set()
        self._leaving: set[int] = set()
        """Removed nodes whose votes are still needed."""

    def on_metadata_current(self) -> None:
        """Start syncing ``cluster.json`` from the metadata, now that this node has caught up with the metadata log.

        Earlier states may be long outdated. Acting on them could close the connections to the very peers that
        have the rest of the log.
        """
        self._is_metadata_current = True
        self.on_nodes_changed()

    def on_nodes_changed(self) -> None:
        """Schedule an update of ``cluster.json`` from the metadata.

        A single-machine cluster needs none, because its file is updated before the metadata.
        """
        if self._local.config.host == LOOPBACK or not self._is_metadata_current:
            return
        self._needs_sync = True
        if self._sync_task is None or self._sync_task.done():
            self._sync_task = asyncio.get_running_loop().create_task(self._sync_config())

    async def _sync_config(self) -> None:
        while self._needs_sync:
            self._needs_sync = False
            state = self._state
            config = self._local.config
            addressable = addressable_nodes(self._state)
            departed = {
                member.id
                for member in config.nodes
                if member.id < state.next_node
                and member.id not in (state.nodes if member.host == config.host else addressable)
            }
            self._leaving = self._still_needed_voters(departed - state.nodes.keys())
            departed -= self._leaving
            # A machine that has moved needs its connections before it can commit its new host.
            connected = self._peers.connected_hosts()
            members = [replace(node, host=connected.get(node.id, node.host)) for node in addressable.values()]
            removed_hosts = {node.host for node in config.nodes if node.id in departed}
            removed_hosts -= {info.machine for info in state.nodes.values()}
            try:
                if removed_hosts:
                    await asyncio.to_thread(record_removals, config.folder, removed_hosts)
                self._local.config = await asyncio.to_thread(
                    ClusterConfig.sync_members, config.home, members, departed, state.next_node, connected
                )
            except Exception:
                _log.exception(
                    "cannot update cluster.json; after a restart this node may not find all of its peers"
                )
                continue
            send_notice(self._peers, departed & self._peers.connections.keys(), Notice(is_removed=True))
            self._peers.flush()
            self._peers.set_members(
                other for other in self._local.config.nodes if other.id != self._local.me.id
            )
            for peer in self._peers.connections:
                self.send_members(peer)

    def _still_needed_voters(self, removed: set[int]) -> set[int]:
        """Return the ``removed`` voters without which the metadata group cannot commit their own removal."""
        if not removed:
            return removed
        members = self._replication.multi.status(METADATA_GROUP).membership
        remaining = set(members.voters).intersection(self._directory.live_nodes()) - removed
        return removed.intersection(members.voters) if len(remaining) < members.quorum else set()

    def send_members(self, peer: int) -> None:
        """Send the list of all nodes to ``peer``."""
        if self._credentials.tls is not None:
            send_notice(self._peers, [peer], Notice(members=self._local.config.nodes))

    def on_removed(self) -> None:
        """Stop this node after its removal, so that its clients reconnect elsewhere instead of waiting."""
        self._scheduler.fail(RuntimeError("this node was removed from the cluster; shutting down"))

    def on_members(self, members: tuple[NodeConfig, ...]) -> None:
        """Add the new nodes in a peer's member list.

        A node that joined while this node was down may be the metadata leader by now, so its connection must be
        accepted before the metadata can introduce it.
        """
        new_nodes = [other for other in members if other.id >= self._local.config.next_free_id]
        if new_nodes:
            self._local.config = replace(self._local.config, nodes=(*self._local.config.nodes, *new_nodes))
            self._peers.set_members(
                other for other in self._local.config.nodes if other.id != self._local.me.id
            )

    # -- joining --------------------------------------------------------------------------------------

    async def do_invite(self, command: api.Invite) -> api.Invitation:
        me = self._local.me
        if self._credentials.tls is None:
            raise conflict(coded_text(TextCode.LOOPBACK_ONLY))
        if command.report is not None:
            await self._calls.call_all(api.NoteInvitation(command.report))
        name = secrets.token_hex(4)
        secret = secrets.token_urlsafe(18)
        now = self._scheduler.now()
        self._invitations = {k: v for k, v in self._invitations.items() if now - v[1] < INVITATION_TTL_S}
        self._invitations[name] = secret.encode(), now, self._credentials.join_secret.current
        _log.info("issued the invitation %s", name)
        return api.Invitation(
            invitation=f"{host_and_port(me.host, me.peer)}/{name}.{secret}",
            seconds=INVITATION_TTL_S,
        )

    async def do_note_invitation(self, command: api.NoteInvitation) -> None:
        await self._save_report(INVITATIONS, command.report)

    async def do_note_removal(self, command: api.NoteRemoval) -> None:
        await self._save_report(REMOVALS, command.report)

    async def do_note_site_operation(self, command: api.NoteSiteOperation) -> None:
        await self._save_report(SITE_OPERATIONS, command.report)

    async def _save_report(self, kind: str, report: api.Table) -> None:
        await asyncio.to_thread(self._local.config.save_report, kind, parse_report_time(report), dict(report))

    def revoke_invitations(self) -> None:
        self._invitations.clear()

    def lookup_invitation_secret(self, hello: dict[str, Any]) -> bytes | None:
        """Return the secret of the invitation in a client's handshake data, or None if it names no invitation.

        See ``auth.SecretLookup``.
        """
        name = hello.get("invitation")
        tls = self._credentials.tls
        if name is None:
            return None
        secret = self._invitation_secret(name)
        check_presented_certificate(hello, None if tls is None else tls.own_certificate)
        return secret

    def _invitation_secret(self, name: object) -> bytes:
        """Return an invitation's secret, or raise ControlError if it is no longer valid.

        Every use checks again, because a connection can stay open for days.
        """
        if name == JOIN_SECRET:
            return self._credentials.join_secret.key()
        invitation = self._invitations.get(name) if isinstance(name, str) else None
        if invitation is None or self._scheduler.now() - invitation[1] >= INVITATION_TTL_S:
            raise auth_failed(
                "this invitation was already used, is over an hour old, or belongs to another cluster; "
                "create a new one"
            )
        if invitation[2] != self._credentials.join_secret.current:
            raise auth_failed(
                "the join secret has changed since this invitation was created; create a new one"
            )
        return invitation[0]

    async def do_join(self, command: api.Join) -> JoinResponse:
        try:
            return await self._join(command)
        except ControlError as error:
            _log.warning("rejected the join request of machine %.60r: %s", command.host, error.text)
            raise

    async def _join(self, command: api.Join) -> JoinResponse:
        name = command.invitation
        host = command.host
        zone = command.zone
        if not ZONE_PATTERN.fullmatch(zone):
            raise bad_params(f"{zone!r:.60} is not a valid zone name")
        self._invitation_secret(name)
        # Read first: a call that outlasts a rotation must not reveal the new secret.
        secret = self._local.config.secret()
        files = self._local.config.inherited_files()
        applicant = NodeConfig(
            0, "the new node", host, command.amqp, command.peer, command.management, command.certificate
        )
        try:
            applicant.validate()
        except ConfigError as error:
            raise bad_params(str(error)) from error
        if admitted := find_admitted(known_nodes(self._local.config, self._state), self._state, applicant):
            self._use_invitation(name)
            if admitted.id not in self._local.config.founders:
                # The first request may have been canceled between the commit and the placement.
                self._start_placement(admitted.id, replaced_nodes(self._state).get(host, set()))
            return join_response(self._local.config, self._state, admitted, secret, files)
        await self._check_applicant(command)
        await self._check_port(host, command.peer)
        replaced = [node for node in self._local.config.nodes if node.host == host]
        departed = {node.id for node in replaced}
        await self.check_queue_quorums(host, departed)
        self._use_invitation(name)
        is_named_by_host = name == JOIN_SECRET
        # Remove the peer address of each replaced node, and free its name if it is needed.
        for old in replaced:
            old_name = f"replaced.{old.id}" if is_named_by_host else old.name
            await self._commit(commands.AddNode(old_name, {"amqp": old.addresses["amqp"]}, old.id))
        new_node = await self.register_node(applicant, zone, is_named_by_host=is_named_by_host)
        _log.warning("%s joins the cluster from %s", new_node.name, host)
        self._start_placement(new_node.id, departed)
        self._scheduler.loop.call_later(FIRST_CONNECTION_TIMEOUT_S, self._warn_if_not_connected, new_node)
        return join_response(self._local.config, self._state, new_node, secret, files)

    def _use_invitation(self, name: str) -> None:
        if name != JOIN_SECRET and self._invitations.pop(name, None) is None:
            raise auth_failed("this invitation has just been used; create a new one")

    def _warn_if_not_connected(self, new_node: NodeConfig) -> None:
        if new_node.id not in self._peers.connections:
            _log.warning(
                "%s has joined but has no connection to this node; check that it is running and that %s can "
                "connect to port %s",
                new_node.name,
                new_node.host,
                self._local.me.peer,
            )

    async def register_node(
        self, new_node: NodeConfig, zone: str = "", *, is_named_by_host: bool = False
    ) -> NodeConfig:
        """Add ``new_node`` to the metadata with the next free ID, and return it with that ID.

        If a concurrent join through another node takes the ID first, retry with the next one.
        """
        while True:
            if admitted := find_admitted(addressable_nodes(self._state).values(), self._state, new_node):
                return admitted  # A repeated request through another node was faster.
            node_id = self._state.next_node
            taken = {info.name for info in self._state.nodes.values()}
            name = (
                name_for_host(new_node.host, node_id, taken) if is_named_by_host else numbered_name(node_id)
            )
            try:
                await self._commit(commands.AddNode(name, new_node.addresses_with_zone(zone)))
            except ControlError:
                if self._state.next_node == node_id:
                    raise
            else:
                info = next(i for i in self._state.nodes.values() if i.name == name)
                return replace(new_node, id=info.id, name=info.name)

    async def place_replicas(self, new_node: int, departed: Set[int]) -> None:
        """Give the new node its share of the replicas, then remove the ``departed`` nodes."""
        try:
            while await self._spread_replicas(new_node, departed):
                pass  # Repeat until stable: a concurrent join may have been assigned the same replicas.
            for node in departed & self._state.nodes.keys():
                await self._commit(commands.RemoveNode(node))
        except ControlError as error:
            if not departed:
                _log.warning("could not place all replicas on the new machine yet: %s; will retry", error)
            # Otherwise another node has finished the replacement (``resume_pending``).
            elif departed & self._state.nodes.keys():
                _log.warning("could not replace a lost machine yet: %s; will retry", error)
            await asyncio.sleep(RETRY_DELAY_S)
            # A cluster of two has no majority while one node restarts, as entry points do right after a join.
            if not departed and new_node in self._state.nodes:
                self._start_placement(new_node, departed)

    def resume_pending(self) -> None:
        """Disconnect removed nodes whose votes are no longer needed, and resume replacements of lost machines.

        The metadata leader finishes a replacement if the node that started it was lost.
        """
        if self._still_needed_voters(self._leaving) != self._leaving:
            self.on_nodes_changed()
        if self._placement_tasks or not self._replication.multi.is_leader(METADATA_GROUP):
            return
        lost = replaced_nodes(self._state)
        for new_node in addressable_nodes(self._state).values():
            if departed := lost.pop(new_node.host, None):
                self._start_placement(new_node.id, departed)

    def _start_placement(self, new_node: int, departed: Set[int]) -> None:
        task = asyncio.get_running_loop().create_task(self.place_replicas(new_node, departed))
        self._placement_tasks.add(task)
        task.add_done_callback(self._placement_tasks.discard)

    async def _spread_replicas(self, new_node: int, departed: Set[int]) -> bool:
        """Assign queue replicas to the new node, to replace ``departed`` nodes or improve the spread.

        Return whether any replica set changed.
        """
        changed = False
        for group in list(self._state.by_group):
            await asyncio.sleep(0)  # There may be thousands of queues.
            state = self._state
            info = state.by_group.get(group)
            if info is None or not info.replicas:
                continue
            size = group_size(requested_group_size(info.arguments), len(state.nodes.keys() - set(departed)))
            remaining = [node for node in info.replicas if node not in departed]
            # A concurrent join may have overwritten the replica of a node whose own placement has finished.
            others = (
                sorted(addressable_nodes(state).keys() - state.draining - departed)
                if len(remaining) < size
                else []
            )
            candidates = [new_node] if new_node not in remaining else others
            replicas = improve_spread(remaining, max(size, len(info.replicas)), candidates, state.domains)
            if replicas == info.replicas:
                continue
            changed = True
            try:
                await self._commit(commands.SetReplicas(info.vhost, info.name, group, replicas))
            except ControlError:
                if self._state.by_group.get(group) is info:
                    raise  # Otherwise the queue was deleted or changed in the meantime.
        return changed

    async def _check_applicant(self, command: api.Join) -> None:
        """Raise ControlError if the machine cannot join the cluster."""
        host = command.host
        if command.format < self._peers.format:
            raise ControlError(
                protocol.VERSION_MISMATCH,
                "this machine runs an older version of mqconsole than the cluster; install the same version",
            )
        for credential in (Credential.SECRET, Credential.CERTIFICATES):
            if await asyncio.to_thread(self._local.config.rotation, credential) is not None:
                raise conflict(
                    f"a rotation has not finished; run 'mqconsole cluster rotate {credential}' on a machine of "
                    "the cluster, then join again"
                )
        skew = command.time - time.time()
        if abs(skew) > MAX_CLOCK_SKEW_S:
            raise conflict(
                f"this machine's clock is {abs(skew):.0f} s {'ahead' if skew > 0 else 'behind'}; "
                "synchronize it (for example with chrony) and join again"
            )
        for other in self._local.config.nodes:
            if other.host == host and await self._is_running(other.id):
                raise conflict(f"{host} is already in the cluster: {other.name} runs there")
        if sum(other.host != host for other in self._local.config.nodes) >= MAX_NODES:
            raise conflict(
                f"the cluster has reached its limit of {MAX_NODES} nodes; remove one on the Nodes page"
            )

    async def _is_running(self, other: int) -> bool:
        """Ping a node.

        An open connection is not enough, because it stays open for a short time after a machine is lost.
        """
        try:
            await self._calls.call_node(other, api.Ping())
        except ControlError:
            return False
        return True

    async def check_queue_quorums(self, subject: str, departed: Set[int]) -> None:
        """Raise ControlError if a queue would lose its quorum permanently without the ``departed`` nodes.

        The metadata lists only the desired replicas, and a new one may have neither a vote nor any messages
        yet. So the remaining nodes are asked for their actual state, as in a forced recovery.
        """
        if not departed:
            return
        queues = [info for info in self._state.queues() if info.replicas]
        answers, _ = await self._calls.call_all(api.ListSurvivors(topology=False))
        groups = survivors_by_group(answer for node, answer in answers.items() if node not in departed)
        at_risk = []
        for info in queues:
            remaining = groups.get(info.group, [])
            # An empty replica does not know any voters.
            voters = most_complete(remaining).voters if remaining else info.replicas
            if (not voters or departed & set(voters)) and not has_majority(remaining):
                at_risk.append(info.name)
        if at_risk:
            raise conflict(
                f"{subject} has replicas that these queues need for a quorum: "
                f"{', '.join(at_risk[:5])}{', ...' if at_risk[5:] else ''}; start it with its disks and "
                "start all other nodes or, if the disks are lost, run mqconsole cluster recover on a "
                "remaining machine; then try again"
            )

    async def _check_port(self, host: str, port: int) -> None:
        """Raise ControlError if the joining machine does not accept connections on ``port``."""
        me = self._local.me
        try:
            is_open = await resolver.accepts_connections(host, port, PORT_CHECK_TIMEOUT_S)
        except resolver.ResolutionError as error:
            raise conflict(f"{me.name} ({me.host}) {error}; check MQ_HOST and the DNS record") from error
        if not is_open:
            raise conflict(
                f"{me.name} ({me.host}) cannot reach {host}:{port}; open that port to the cluster's machines"
            )
