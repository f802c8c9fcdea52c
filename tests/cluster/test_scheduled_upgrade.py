"""Nodes of release 1.0.0 cannot withhold messages, so the due header waits until the last of them is upgraded."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pika
import pytest

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.domain.errors import ClusterError
from brokers.embedded.engine.core.queue.arguments import DUE_HEADER_FORMAT
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.cluster.clients import channel_on, count
from tests.cluster.harness import Cluster
from tests.cluster.management_api import management_api
from tests.cluster.scheduled_tasks import (
    DUE_HEADER,
    POLICY,
    QUEUE,
    publish_tasks,
    receive_states,
    wait_for_counts,
)
from tests.cluster.standby.test_review import follow, wait_for_round
from tests.cluster.test_upgrades import MixedVersionCluster
from tests.upgrade.releases import Release

RELEASE: Final = Release("1.0.0")
ADVICE: Final = "Upgrade all nodes"


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return RELEASE.check_out(tmp_path_factory.mktemp("release"))


def create_site(home: Path, nodes: int, release: Path) -> MixedVersionCluster:
    cluster = MixedVersionCluster(home, nodes)
    cluster.source = dict.fromkeys(cluster.names, release)
    path = cluster.config.path(home)
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": RELEASE.cluster_format}))
    return cluster


def declare_and_publish(cluster: Cluster, node: str, queue: str = QUEUE) -> None:
    with channel_on(cluster, node) as channel:
        channel.confirm_delivery()
        channel.queue_declare(queue, durable=True, arguments=DUE_HEADER)
        publish_tasks(channel, ["later"], queue)


def try_the_setting(cluster: Cluster) -> Iterator[str]:
    """Set a due header through each interface of node1, and yield the refusals."""
    try:
        declare_and_publish(cluster, "node1", "amqp")
    except pika.exceptions.ChannelClosedByBroker as error:
        yield error.reply_text
    queue = {"durable": True, "arguments": DUE_HEADER}
    policy = {"pattern": "^none$", "definition": POLICY}
    imported = {"vhost": "/", "name": "imported"}
    with management_api(cluster) as api:
        for response in (
            api.put("queues/%2F/http", json=queue),
            api.put("policies/%2F/http", json=policy),
            api.post("definitions", json={"queues": [queue | imported]}),
            api.post("definitions", json={"policies": [policy | imported]}),
        ):
            if response.is_error:
                yield response.text
    console = EmbeddedCluster(cluster.config.home)
    try:
        console.administration().set_policy(PolicyRow("console", "^none$", "queues", 0, POLICY, vhost="/"))
    except ClusterError as error:
        yield str(error)


def test_a_mixed_cluster_refuses_the_setting(release: Path, tmp_path: Path) -> None:
    with create_site(tmp_path / "home", 2, release) as cluster:
        cluster.start()
        cluster.restart_from(PROJECT_ROOT, "node1")
        cluster.wait_until_complete()
        refusals = list(try_the_setting(cluster))
        assert [ADVICE in refusal for refusal in refusals] == [True] * 6

        # The release stores an unknown argument. Its clients must still be able to use the upgraded node.
        declare_and_publish(cluster, "node2")
        declare_and_publish(cluster, "node1")
        with channel_on(cluster, "node1") as channel:
            assert count(channel, QUEUE) == 2
            assert receive_states(channel, 2) == {"later": "scheduled"}

        cluster.restart_from(PROJECT_ROOT, "node2")
        wait_for_counts(cluster, ready=0, scheduled=2)
        assert not list(try_the_setting(cluster))
        assert not cluster.has_logged("Traceback")


@pytest.mark.slow
def test_the_setting_waits_for_the_upgrade_of_the_standby(release: Path, tmp_path: Path) -> None:
    with (
        create_site(tmp_path / "primary", 1, release) as primary,
        create_site(tmp_path / "standby", 1, release) as standby,
    ):
        follow(primary.start(), standby.start())
        declare_and_publish(primary, "node1")
        primary.restart_from(PROJECT_ROOT)
        primary.wait_until_complete()
        wait_for_round(standby)
        declare_and_publish(primary, "node1")
        wait_for_round(standby)
        assert [ADVICE in refusal for refusal in try_the_setting(primary)] == [True] * 6
        assert primary.recorded_format() == RELEASE.cluster_format < DUE_HEADER_FORMAT
        standby.wait_for(lambda: standby.queue(QUEUE)["messages"] == 2, "the standby has both messages")

        standby.restart_from(PROJECT_ROOT)
        for site in (primary, standby):
            wait_for_counts(site, ready=0, scheduled=2)
            assert not site.has_logged("Traceback")
