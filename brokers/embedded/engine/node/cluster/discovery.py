"""Answers the machines that look for the cluster, and records when hosts were removed (see ``core.formation``)."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.discovery import MachineState
from brokers.embedded.engine.core.formation import KnownNode, Member
from brokers.embedded.engine.node.cluster.peers import SUSPECT_AFTER_S, Peers
from brokers.embedded.engine.node.cluster.rpc import Api
from brokers.system.environment import MAX_REJOIN_DELAY_S
from brokers.system.files import write_atomically
from brokers.text.json_input import load_json

if TYPE_CHECKING:
    from brokers.embedded.engine.core.lease import TopologyLease
    from brokers.embedded.engine.core.metadata.state_machine import Metadata
    from brokers.embedded.engine.node.local_node import LocalNode

_REMOVALS_FILE: Final = "removals.json"


class DiscoveryApi(Api):
    """Reports this node's view of the membership. It needs no majority."""

    def __init__(self, metadata: Metadata, local: LocalNode, peers: Peers, lease: TopologyLease) -> None:
        super().__init__(metadata)
        self._local = local
        self._peers = peers
        self._lease = lease

    async def do_discover(self, command: api.Discover) -> MachineState:
        config = self._local.config
        state = self._state
        # The metadata is empty or outdated until a leader has confirmed the log.
        nodes = {
            node.id: KnownNode(
                node.id, node.name, node.host, node.certificate, False, self._connected_boot(node.id)
            )
            for node in config.nodes
        }
        for info in state.nodes.values():
            certificate = info.addresses.get("certificate", "")
            boot = self._connected_boot(info.id)
            nodes[info.id] = KnownNode(info.id, info.name, info.machine, certificate, bool(info.boot), boot)
        next_id = state.next_node if self._local.has_joined else 0
        is_serving = self._local.has_joined and self._lease.is_valid()
        # Read last: a removal is recorded before its node leaves the configuration.
        removals = await asyncio.to_thread(_read_removals, config.folder)
        ages = tuple((host, max(0.0, time.time() - at)) for host, at in removals.items())
        return MachineState(
            member=Member(config.host, config.cluster_id, is_serving, tuple(nodes.values()), next_id, ages)
        )

    def _connected_boot(self, node: int) -> int:
        if node == self._local.me.id:
            return self._local.boot
        return (
            self._peers.connections[node].boot
            if self._peers.seconds_since_contact(node) < SUSPECT_AFTER_S
            else 0
        )


def record_removals(folder: Path, hosts: Iterable[str]) -> None:
    """Record that ``hosts`` were removed from the cluster now."""
    now = time.time()
    recent = {host: at for host, at in _read_removals(folder).items() if now - at < MAX_REJOIN_DELAY_S}
    write_atomically(folder / _REMOVALS_FILE, json.dumps(recent | dict.fromkeys(hosts, now)).encode())


def _read_removals(folder: Path) -> dict[str, float]:
    path = folder / _REMOVALS_FILE
    return load_json(path.read_bytes()) if path.exists() else {}
