"""Host names, bind addresses, the peer list, and moves in ``cluster.json``."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from brokers.embedded.engine.config import (
    ClusterConfig,
    ConfigError,
    NodeConfig,
    cluster_bind_addresses,
    local_address,
    normalize_host,
)
from brokers.embedded.engine.control.client import endpoints_of
from brokers.embedded.engine.machine_keys import accepted_certificates
from brokers.embedded.engine.node.listeners.addresses import parse_listen_addresses
from brokers.embedded.engine.peer_list import Peer, PeerList, configured_peers


@pytest.mark.parametrize(
    ("text", "host"),
    [
        ("MQ-0.Example.com", "mq-0.example.com"),
        ("shop_mq_1", "shop_mq_1"),
        ("0a1b2c3d4e5f", "0a1b2c3d4e5f"),
        ("FD00:0::1", "fd00::1"),
        ("localhost", "127.0.0.1"),
    ],
)
def test_host_is_normalized(text: str, host: str) -> None:
    assert normalize_host(text) == host


@pytest.mark.parametrize(
    "text",
    ["", "mq:5672", "a b", "-mq", "a..b", "10.1", "10.0.0.256", "0x7f", "::", "127.0.0.2", "a.invalid"],
)
def test_unusable_host_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="MQ_HOST must be"):
        normalize_host(text)


def test_a_name_binds_all_addresses_and_is_advertised() -> None:
    assert cluster_bind_addresses("mq1")[0] == "0.0.0.0"  # noqa: S104
    assert local_address("mq1") == "127.0.0.1"
    amqp = parse_listen_addresses({}, "mq1")
    assert amqp.plain[0] == "0.0.0.0"  # noqa: S104
    assert amqp.address(5672, None) == "mq1:5672"


def test_cluster_listen_replaces_the_default_and_keeps_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    assert cluster_bind_addresses("10.0.0.1") == ("10.0.0.1",)
    assert local_address("10.0.0.1") == "10.0.0.1"
    monkeypatch.setenv("MQ_CLUSTER_LISTEN", "192.168.0.5")
    assert cluster_bind_addresses("10.0.0.1") == ("127.0.0.1", "192.168.0.5")
    assert local_address("10.0.0.1") == "127.0.0.1"
    assert cluster_bind_addresses("127.0.0.1") == ("127.0.0.1",)  # This port has no TLS.
    monkeypatch.setenv("MQ_CLUSTER_LISTEN", "mq1")
    with pytest.raises(ConfigError, match="MQ_CLUSTER_LISTEN is 'mq1'; set it to a list of IP"):
        cluster_bind_addresses("mq1")


def test_peer_list_is_parsed() -> None:
    assert configured_peers({}) is None
    assert configured_peers({"MQ_PEERS": "MQ1, 10.0.0.2:7,[fd00::3]:8,fd00::4"}) == PeerList(
        (Peer("mq1"), Peer("10.0.0.2", 7), Peer("fd00::3", 8), Peer("fd00::4")), 4
    )
    discovery = configured_peers({"MQ_PEERS": "mq", "MQ_CLUSTER_SIZE": "3"})
    assert discovery is not None
    assert discovery.is_discovery_name


@pytest.mark.parametrize(
    ("peers", "size"),
    [
        ("", "3"),
        ("a,A", ""),
        ("a:0", ""),
        ("a:b", ""),
        ("a,b", "3"),
        ("10.0.0.1", "3"),
        ("a", "0"),
        ("a", "x"),
    ],
)
def test_invalid_peer_list_is_rejected(peers: str, size: str) -> None:
    with pytest.raises(ConfigError, match="MQ_PEERS|MQ_CLUSTER_SIZE"):
        configured_peers({"MQ_PEERS": peers, "MQ_CLUSTER_SIZE": size})


@pytest.fixture
def config(tmp_path: Path) -> ClusterConfig:
    """Return the configuration of the first of the machines mq1 to mq3."""
    alone = ClusterConfig.ensure(tmp_path, 1, host="mq1")
    others = (NodeConfig.from_amqp_port(5672, n, f"node{n}", f"mq{n}", f"certificate {n}") for n in (2, 3))
    config = replace(alone, nodes=(*alone.nodes, *others))
    config.save()
    return config


def stored_hosts(config: ClusterConfig) -> list[str]:
    return [node.host for node in ClusterConfig.load(config.home).nodes]


def test_local_processes_do_not_resolve_their_own_host(config: ClusterConfig) -> None:
    assert [endpoint.host for endpoint in endpoints_of(config)] == ["127.0.0.1", "mq2", "mq3"]


def test_a_member_can_move_but_not_to_loopback(config: ClusterConfig) -> None:
    assert ClusterConfig.ensure(config.home, host="10.0.0.1").host == "10.0.0.1"
    assert stored_hosts(config) == ["10.0.0.1", "mq2", "mq3"]
    with pytest.raises(ConfigError, match="cannot reach it"):
        ClusterConfig.ensure(config.home, host="127.0.0.1")


def test_taking_the_host_of_another_machine_does_not_take_its_nodes(config: ClusterConfig) -> None:
    moved = ClusterConfig.ensure(config.home, host="mq2")
    assert [node.name for node in moved.local_nodes] == ["node1"]
    assert stored_hosts(config) == ["mq2", "node2.invalid", "mq3"]
    ClusterConfig.sync_members(config.home, config.nodes, (), 4)  # The metadata is outdated.
    assert stored_hosts(config) == ["mq2", "node2.invalid", "mq3"]


def test_the_verified_machine_keeps_a_host_that_two_have_in_the_metadata(config: ClusterConfig) -> None:
    members = [config.nodes[1], replace(config.nodes[2], host="mq2")]
    ClusterConfig.sync_members(config.home, members, (), 4, verified_ids={3})
    assert stored_hosts(config) == ["mq1", "node2.invalid", "mq2"]


def test_rotating_certificates_are_matched_by_key() -> None:
    assert accepted_certificates("old", [{"old", "new"}, {"other", "another"}]) == {"old", "new"}
