"""Runs a machine without data until it has founded or joined the cluster, as ``core.formation`` decides."""

from __future__ import annotations

import asyncio
import json
import secrets
import uuid
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, Final, assert_never

from brokers.embedded.engine import machine_keys
from brokers.embedded.engine.config import SECRET_BYTES, ClusterConfig, ConfigError, NodeConfig
from brokers.embedded.engine.control import auth, port
from brokers.embedded.engine.control.discovery import encode_answer, node_config, parse_answer
from brokers.embedded.engine.control.join_secret import check_presented_certificate
from brokers.embedded.engine.control.protocol import (
    DISCOVER_METHOD,
    JOIN_SECRET,
    ControlError,
    auth_failed,
    unavailable,
)
from brokers.embedded.engine.control.server import ControlServer
from brokers.embedded.engine.core import formation
from brokers.embedded.engine.core.formation import Applicant, EmptyMachine, Plan
from brokers.embedded.engine.credentials import Keyring
from brokers.embedded.engine.node_names import name_for_host
from brokers.embedded.engine.peer_list import FORMATION_STATUS_FILE
from brokers.embedded.supervisor.admission import check_node_ports, request_admission
from brokers.embedded.supervisor.discovery import Discovery, in_daemon_thread
from brokers.embedded.supervisor.home import HomeError
from brokers.system.environment import env
from brokers.system.files import remove_durably, write_atomically
from brokers.text.json_input import load_json

MIN_POLL_INTERVAL_S: Final = 0.1
MAX_POLL_INTERVAL_S: Final = 1.0
JOIN_RETRY_INTERVAL_S: Final = 2.0
MEMBER_CONTACT_TIMEOUT_S: Final = 8.0
"""The delay before a machine that lists only itself founds a cluster. If a member contacts it during this time
(see ``formation.REVIEW_INTERVAL_S``), it joins that member's cluster instead.
"""
REMINDER_INTERVAL_S: Final = 60.0
"""An unchanged reason for waiting is reported again after this time."""

_STATE_FILE: Final = "formation.json"
"""The file with the formation plan that this machine has agreed to. It also shows that no node has run yet."""
_NOT_A_MEMBER: Final = "this machine is not a member of a cluster yet"


def remove_applicant_files(folder: Path) -> None:
    """Delete the state files that this machine used while waiting to join. Call this before a node starts."""
    for path in (folder / _STATE_FILE, folder / FORMATION_STATUS_FILE):
        if path.exists():
            remove_durably(path)


def save_status(folder: Path, reason: str) -> None:
    """Store the reason why this machine is not a member, for health checks and operators."""
    write_atomically(folder / FORMATION_STATUS_FILE, f"{reason}\n".encode())


class Application:
    """Creates or joins a cluster through peer discovery, on a machine that has no data yet.

    Meanwhile, it answers the peers on the cluster port of the future ``node``.
    """

    def __init__(
        self,
        home: Path,
        node: NodeConfig,
        discovery: Discovery,
        report: Callable[[str], None],
        rejoin_delay_s: float | None = None,
    ) -> None:
        self._home = home
        self._folder = home / "cluster"
        self._node = node
        self._discovery = discovery
        self._report = report
        self._rejoin_delay_s = env.MQ_REJOIN_DELAY if rejoin_delay_s is None else rejoin_delay_s
        self.status = ""
        self._reported_at = 0.0
        self._poll_interval_s = MIN_POLL_INTERVAL_S
        self._state: EmptyMachine

    async def run(self) -> None:
        """Run until this machine is a cluster member (cluster.json exists). Raises ConfigError or HomeError."""
        if ClusterConfig.has_node_data(self._home):
            raise ConfigError(
                f"{self._folder} holds a node's data but no cluster.json; restore that file, or move the "
                "directory away to join as a replacement"
            )
        check_node_ports(self._home, self._node)
        self._load()
        while not ClusterConfig.path(self._home).exists():
            tls = machine_keys.TlsContexts(self._folder, [self._state.machine.certificate])
            # The random key matches no client, so only the join secret is accepted.
            keyring = Keyring(secrets.token_bytes(SECRET_BYTES), ())
            control = ControlServer(
                self,
                keyring,
                tls=tls,
                lookup_secret=self._lookup_secret,
                on_invited=self._discovery.add_caller,
            )
            try:
                server = await port.listen(
                    self._node.host, self._node.peer, {auth.CONTROL: control.accept}, dict, tls
                )
            except OSError as error:
                raise HomeError(f"cannot use the cluster port {self._node.peer}: {error}") from error
            try:
                await self._apply_with_current_key()
            finally:
                server.close()
                await control.close()

    async def _apply_with_current_key(self) -> None:
        discovery = self._discovery
        if discovery.peers.is_partial and [peer.host for peer in discovery.peers.peers] == [self._node.host]:
            self._report_status(
                "the node list names only this machine; checking whether a cluster contacts it"
            )
            await asyncio.sleep(MEMBER_CONTACT_TIMEOUT_S)
        for attempt in count():
            if discovery.peers.is_partial:
                me, size, answers = formation.merge_peer_lists(
                    self._state, await discovery.ask_transitively()
                )
            else:
                me = self._state
                size = discovery.peers.size
                answers = await discovery.ask_all()
            action = formation.decide(
                me=me,
                size=size,
                answers=answers,
                new_cluster_id=uuid.uuid4().hex,
                rejoin_delay_s=self._rejoin_delay_s,
                is_discovery_name=discovery.uses_discovery_name,
            )
            match action:
                case formation.Wait(reason):
                    self._report_status(reason)
                    await asyncio.sleep(self._poll_interval_s)
                    self._poll_interval_s = min(1.2 * self._poll_interval_s, MAX_POLL_INTERVAL_S)
                case formation.Promise(plan):
                    self._save(replace(self._state, promise=plan))
                case formation.CreateCluster(plan):
                    self._create_cluster(plan)
                    return
                case formation.Join(addresses):
                    if await self._join(addresses[attempt % len(addresses)]):
                        return
                    await asyncio.sleep(JOIN_RETRY_INTERVAL_S)
                case formation.RenewKey():
                    self._report("a node has already run with this volume's key; applying with a new key")
                    self._renew_key()
                    return
                case _:
                    assert_never(action)

    def _create_cluster(self, plan: Plan) -> None:
        nodes: list[NodeConfig] = []
        for node_id, founder in enumerate(plan.founders, 1):
            name = name_for_host(founder.host, node_id, [node.name for node in nodes])
            nodes.append(node_config(founder, node_id, name))
        founders = tuple(node.id for node in nodes)
        ClusterConfig(
            self._home, plan.cluster_id, "mqconsole", tuple(nodes), founders, host=self._node.host
        ).create()
        self._report(f"founded a new cluster of {', '.join(node.host for node in nodes)}")

    async def _join(self, address: str) -> bool:
        """Ask the member at ``address`` to admit this machine, and return whether it did."""
        member = self._discovery.endpoints[address]
        node = node_config(self._state.machine)
        try:
            response = await in_daemon_thread(
                partial(request_admission, member, node, self._discovery.secret.key())
            )
        except ControlError as error:
            self._report_status(f"the cluster cannot admit this machine yet (will retry): {error.text}")
            return False
        config = ClusterConfig.join(self._home, response)
        self._report(f"joined the cluster as {config.local_nodes[0].name}")
        return True

    def _report_status(self, reason: str) -> None:
        now = asyncio.get_running_loop().time()
        if reason != self.status:
            save_status(self._folder, reason)
            self._poll_interval_s = MIN_POLL_INTERVAL_S
        elif now - self._reported_at < REMINDER_INTERVAL_S:
            return
        self.status = reason
        self._reported_at = now
        self._report(reason)

    # -- durable state --------------------------------------------------------------------------------

    def _load(self) -> None:
        """Load this machine's key and the cluster formation plan it agreed to, unless its host or ports changed."""
        path = self._folder / _STATE_FILE
        try:
            stored = parse_answer(load_json(path.read_bytes())) if path.exists() else None
        except (OSError, ValueError, ControlError) as error:
            raise ConfigError(f"{path} cannot be read: {error}; delete it") from error
        if isinstance(stored, EmptyMachine) and stored.machine == self._as_applicant():
            self._state = replace(stored, settings=self._discovery.settings)
        else:
            self._renew_key()

    def _renew_key(self) -> None:
        machine_keys.install(self._folder, machine_keys.generate())
        self._save(EmptyMachine(self._as_applicant(), self._discovery.settings))

    def _as_applicant(self) -> Applicant:
        node = self._node
        return Applicant(
            node.host, machine_keys.certificate(self._folder), node.amqp, node.peer, node.management
        )

    def _save(self, state: EmptyMachine) -> None:
        write_atomically(self._folder / _STATE_FILE, json.dumps(encode_answer(state)).encode())
        self._state = state

    # -- the control API (``server.ControlApi``) ------------------------------------------------------

    def _lookup_secret(self, hello: dict[str, Any]) -> bytes:
        if hello.get("invitation") != JOIN_SECRET:
            raise auth_failed(_NOT_A_MEMBER)
        check_presented_certificate(hello, self._state.machine.certificate)
        return self._discovery.secret.key()

    async def call(self, method: str, params: dict[str, Any]) -> object:
        if method != DISCOVER_METHOD:
            raise unavailable(_NOT_A_MEMBER)
        return encode_answer(self._state)

    def watch(self, params: dict[str, Any]) -> AsyncIterator[dict[str, Any]]:
        raise unavailable(_NOT_A_MEMBER)
