"""Derives the nodes that were admitted or replaced from the metadata, and the response to a join request."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from brokers.embedded.engine.config import ClusterConfig, ClusterFile, JoinResponse, NodeConfig
from brokers.embedded.engine.core.metadata.state import MetadataState


def addressable_nodes(state: MetadataState) -> dict[int, NodeConfig]:
    """Return the nodes in the metadata that have an address that other machines can reach."""
    configs = [NodeConfig.from_addresses(info.id, info.name, info.addresses) for info in state.nodes.values()]
    return {config.id: config for config in configs if config is not None}


def replaced_nodes(state: MetadataState) -> dict[str, set[int]]:
    """Return the IDs of the nodes that a new machine has replaced, by machine. They have no peer address."""
    addressable = addressable_nodes(state)
    replaced: dict[str, set[int]] = {}
    for info in state.nodes.values():
        if info.id not in addressable:
            replaced.setdefault(info.machine, set()).add(info.id)
    return replaced


def known_nodes(config: ClusterConfig, state: MetadataState) -> list[NodeConfig]:
    """Return the nodes that other machines can reach, in the order of their IDs."""
    # A node that has just joined is only in the metadata. A node that is just starting is only in the file.
    nodes = {node.id: node for node in config.nodes if node.id >= state.next_node or node.host == config.host}
    # After a move, the metadata may list two machines at one host for a while. The file never does.
    hosts = {node.id: node.host for node in config.nodes}
    nodes |= addressable_nodes(state)
    return [replace(node, host=hosts.get(node.id, node.host)) for _, node in sorted(nodes.items())]


def find_admitted(
    nodes: Iterable[NodeConfig], state: MetadataState, applicant: NodeConfig
) -> NodeConfig | None:
    """Return the node that was already created for ``applicant``, unless it has started and may have voted."""
    for node in nodes:
        info = state.nodes.get(node.id)
        if replace(node, id=applicant.id, name=applicant.name) == applicant and not (info and info.boot):
            return node
    return None


def join_response(
    config: ClusterConfig, state: MetadataState, new_node: NodeConfig, secret: bytes, files: Mapping[str, str]
) -> JoinResponse:
    """Build the cluster configuration that a joining machine receives and passes to ``ClusterConfig.join``."""
    # Lagging metadata can still list a node whose replacement, with a higher ID, has taken its name.
    others = {node.name: node for node in known_nodes(config, state) if node.host != new_node.host}
    content = ClusterFile(
        format=max(config.format, state.format),
        cluster_id=config.cluster_id,
        name=config.name,
        founders=list(config.founders),
        # Without a next ID, a founder starts as a voter: see ``initial_metadata_membership``.
        next_id=0 if new_node.id in config.founders else new_node.id + 1,
        host=new_node.host,
        nodes=tuple((others | {new_node.name: new_node}).values()),
    )
    return JoinResponse(config=content, secret=secret.hex(), files=dict(files))
