from __future__ import annotations

import json
import stat
from pathlib import Path

import pytest

from brokers.embedded.engine.config import ClusterConfig, ConfigError, NodeConfig
from brokers.system.files import write_atomically


def test_cluster_config_is_created_once_and_then_loaded(tmp_path: Path) -> None:
    created = ClusterConfig.ensure(tmp_path)
    assert [(n.id, n.name, n.host, n.amqp, n.peer, n.management) for n in created.nodes] == [
        (1, "node1", "127.0.0.1", 5672, 25672, 15672),
        (2, "node2", "127.0.0.1", 5673, 25673, 15673),
        (3, "node3", "127.0.0.1", 5674, 25674, 15674),
    ]
    assert ClusterConfig.ensure(tmp_path) == ClusterConfig.load(tmp_path) == created
    assert len(created.secret()) == 32
    assert ClusterConfig.load(tmp_path).secret() == created.secret()
    assert stat.S_IMODE(created.secret_path.stat().st_mode) == 0o600


def test_two_clusters_have_different_ids_and_secrets(tmp_path: Path) -> None:
    first = ClusterConfig.ensure(tmp_path / "1")
    second = ClusterConfig.ensure(tmp_path / "2")
    assert first.cluster_id != second.cluster_id
    assert first.secret() != second.secret()


def test_ports_derive_from_the_amqp_port_and_persist_when_it_is_omitted(tmp_path: Path) -> None:
    created = ClusterConfig.ensure(tmp_path, amqp_port=60000)
    assert created.nodes[0].management == 50000
    assert created.nodes[0].peer == 40000
    moved = ClusterConfig.ensure(tmp_path, amqp_port=7000)
    assert [node.amqp for node in moved.nodes] == [7000, 7001, 7002]
    assert moved.cluster_id == created.cluster_id
    assert ClusterConfig.ensure(tmp_path) == moved


def test_node_count_setting_can_grow_but_not_shrink_the_cluster(tmp_path: Path) -> None:
    ClusterConfig.ensure(tmp_path, nodes=3)
    grown = ClusterConfig.ensure(tmp_path, nodes=5)
    assert [node.name for node in grown.nodes] == ["node1", "node2", "node3", "node4", "node5"]
    assert len(ClusterConfig.ensure(tmp_path).nodes) == 5
    with pytest.raises(ConfigError, match="has 5 nodes, but 3 were requested"):
        ClusterConfig.ensure(tmp_path, nodes=3)
    assert len(ClusterConfig.load(tmp_path).nodes) == 5


@pytest.mark.parametrize(
    ("nodes", "port", "expected_error"),
    [
        (0, 5672, "1 to 9 nodes, not 0"),
        (10, 5672, "1 to 9 nodes, not 10"),
        (3, 0, "AMQP port of node1 would be 0, outside"),
        (3, 65534, "AMQP port of node3 would be 65536, outside"),
        (3, -20000, "outside"),
    ],
)
def test_invalid_node_count_or_port_is_rejected(
    tmp_path: Path, nodes: int, port: int, expected_error: str
) -> None:
    with pytest.raises(ConfigError, match=expected_error):
        ClusterConfig.ensure(tmp_path, nodes=nodes, amqp_port=port)
    assert not ClusterConfig.path(tmp_path).exists()


def test_secret_readable_by_other_users_is_rejected(tmp_path: Path) -> None:
    config = ClusterConfig.ensure(tmp_path)
    config.secret_path.chmod(0o640)
    with pytest.raises(ConfigError, match=r"open to other users \(mode 640\)"):
        config.secret()


def test_a_lost_secret_is_not_replaced_silently(tmp_path: Path) -> None:
    ClusterConfig.ensure(tmp_path).secret_path.unlink()
    with pytest.raises(ConfigError, match="secret cannot be read"):
        ClusterConfig.ensure(tmp_path)


def test_existing_data_without_config_is_not_adopted_by_a_new_cluster(tmp_path: Path) -> None:
    config = ClusterConfig.ensure(tmp_path)
    config.data_dir("node1").mkdir()
    config.path(tmp_path).unlink()
    with pytest.raises(ConfigError, match=r"no cluster.json"):
        ClusterConfig.ensure(tmp_path)


@pytest.mark.parametrize(
    ("change", "expected_error"),
    [
        ({"nodes": []}, "at least one node"),
        ({"nodes": [3]}, "Expected `object`"),
        ({"cluster_id": 7}, r"at `\$.cluster_id`"),
        ({"name": ""}, r"at `\$.name`"),
    ],
)
def test_invalid_config_error_names_the_file(
    tmp_path: Path, change: dict[str, object], expected_error: str
) -> None:
    path = ClusterConfig.path(ClusterConfig.ensure(tmp_path).home)
    path.write_text(json.dumps(json.loads(path.read_text()) | change))
    with pytest.raises(ConfigError, match=expected_error) as caught:
        ClusterConfig.load(tmp_path)
    assert str(path) in str(caught.value)


@pytest.mark.parametrize(
    ("change", "expected_error"),
    [
        ({"id": 2}, "same id"),
        ({"name": "node2"}, "same name"),
        ({"name": "../x"}, "a node's name may contain only"),
        ({"amqp": True}, r"at `\$.nodes\[0\].amqp`"),
        ({"amqp": 5673}, "would both be 5673"),
        ({"peer": 70000}, "'peer' must be an integer"),
    ],
)
def test_invalid_node_entry_is_rejected_with_a_reason(
    tmp_path: Path, change: dict[str, object], expected_error: str
) -> None:
    path = ClusterConfig.path(ClusterConfig.ensure(tmp_path).home)
    data = json.loads(path.read_text())
    data["nodes"][0] |= change
    path.write_text(json.dumps(data))
    with pytest.raises(ConfigError, match=expected_error):
        ClusterConfig.load(tmp_path)


def test_missing_and_corrupt_config_raise_different_errors(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="there is no cluster in"):
        ClusterConfig.load(tmp_path)
    ClusterConfig.path(ClusterConfig.ensure(tmp_path).home).write_text("{")
    with pytest.raises(ConfigError, match="cannot be read"):
        ClusterConfig.load(tmp_path)


def test_unknown_node_error_lists_the_known_nodes(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no node 'node7'; it has node1, node2"):
        ClusterConfig.ensure(tmp_path, nodes=2).node("node7")


def test_failed_atomic_write_keeps_the_old_file_and_no_temporary_file(tmp_path: Path) -> None:
    path = tmp_path / "file"
    write_atomically(path, b"old")
    with pytest.raises(TypeError):
        write_atomically(path, "text")  # type: ignore[arg-type]  # makes the write fail
    assert path.read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [path]


def test_node_count_and_ports_are_fixed_in_a_multi_machine_cluster(tmp_path: Path) -> None:
    """Other machines would keep using the old ports and would not know about new nodes."""
    config = ClusterConfig.ensure(tmp_path, 3, 5672, "10.0.0.1")
    ClusterConfig.remove_node(tmp_path, "node1")
    other = NodeConfig.from_amqp_port(5672, 4, "node4", "10.0.0.2", "key")
    grown = ClusterConfig.sync_members(tmp_path, [other], (), 5)
    assert ClusterConfig.ensure(tmp_path, 2, 5672, "10.0.0.1") == grown
    assert grown.nodes == (*config.nodes[1:], other)
    for nodes, port in ((3, None), (2, 5700)):
        with pytest.raises(ConfigError, match="restore the previous MQ_NODES and MQ_AMQP_PORT"):
            ClusterConfig.ensure(tmp_path, nodes, port)
