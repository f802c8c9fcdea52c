"""A rolling upgrade to a synthetic next release under traffic, and a rollback while that is still possible."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from brokers import models
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.domain.types import ClusterUpdate
from brokers.embedded.engine import __version__, config
from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.features.nodes.operations import upgrade
from tests.bench.rawclient import RawClient
from tests.cluster.harness import Cluster
from tests.cluster.next_release import create_next_release
from tests.cluster.standby.test_review import start_switchover, wait_until_promotable
from tests.cluster.traffic import Traffic


class MixedVersionCluster(Cluster):
    """A cluster in which each node can run a different version."""

    def __init__(self, home: Path, nodes: int = 3) -> None:
        super().__init__(home, nodes)
        self.source = dict.fromkeys(self.names, PROJECT_ROOT)

    def source_of(self, name: str) -> Path:
        return self.source[name]

    def recorded_format(self) -> object:
        return json.loads(ClusterConfig.path(self.config.home).read_text())["format"]

    def restart_from(self, source: Path, name: str = "node1") -> None:
        self.terminate(name)
        self.source[name] = source
        self.start_node(name)

    def has_logged(self, text: str) -> bool:
        return any(text.encode() in self.log_path(name).read_bytes() for name in self.names)

    def upgrade(self, source: Path, version: str = "", machines: int = 3) -> None:
        """Follow the upgrade operation's instructions with the code in ``source``.

        Cancel it after ``machines`` machines.
        """
        kind = upgrade.Upgrade()
        console = NodePerMachineAdapter(self.config.home)
        plan = kind.plan(models.Cluster(), console, kind.load({"version": version}))
        assert not plan.refusal, plan.refusal
        job = kind.new_job(plan.params)
        for step in kind.steps(console, job):
            if step.done == machines:
                kind.halt(console, replace(job, cursor=step.cursor))
                break
            stop_prompt = re.match(r"On (\w+), stop", step.note)
            if stop_prompt is not None and self.source[stop_prompt[1]] != source:
                self.restart_from(source, stop_prompt[1])
        self.wait_until_complete()


class NodePerMachineAdapter(EmbeddedCluster):
    """An adapter that reports each node as being on its own machine."""

    def status(self) -> ClusterUpdate:
        snapshot = super().status()
        return replace(snapshot, nodes=[replace(node, host=node.name) for node in snapshot.nodes])


@pytest.fixture(scope="module")
def next_release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return create_next_release(tmp_path_factory.mktemp("next"))


@pytest.mark.slow
def test_upgrade_loses_nothing_and_can_be_rolled_back(
    tmp_path: Path, next_release: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with MixedVersionCluster(tmp_path / "home") as cluster:
        cluster.start()
        ports = [cluster.node(name).amqp for name in cluster.names]
        RawClient(ports[0]).declare("orders")
        traffic = Traffic("orders")
        traffic.window = 10
        traffic.publish(ports, pause=0.02)
        traffic.consume(ports[1:])
        cluster.upgrade(next_release, machines=1)
        cluster.wait_for(lambda: cluster.has_logged("refused the new message"), "the new message is refused")
        assert cluster.recorded_format() == NEWEST_FORMAT
        cluster.upgrade(PROJECT_ROOT, version=__version__)
        # The console stays on this release. It shares the nodes' home, which it would refuse.
        monkeypatch.setattr(config, "NEWEST_FORMAT", NEWEST_FORMAT + 1)
        cluster.upgrade(next_release)
        confirmed = traffic.confirmed()
        cluster.wait_for(lambda: traffic.confirmed() > confirmed, "messages are confirmed after the upgrade")
        for text in ("the cluster now uses it", "received the new message", "applied the new entry"):
            cluster.wait_for(partial(cluster.has_logged, text), text)
        assert cluster.has_logged("refused the new entry")
        traffic.finish().check()

        # Rollback is no longer possible, and the old version reports that.
        cluster.restart_from(PROJECT_ROOT)
        error = f"has format {NEWEST_FORMAT + 1}"
        cluster.wait_for(lambda: error in cluster.log_tails(), "the old version is rejected")


def test_sites_replicate_between_two_releases_and_raise_their_formats_together(
    tmp_path: Path, next_release: Path
) -> None:
    with (
        MixedVersionCluster(tmp_path / "a", 1).start() as first,
        MixedVersionCluster(tmp_path / "b", 1).start() as second,
    ):
        RawClient(first.node("node1").amqp).declare("orders")
        second.control.send(api.StandbyFollow(first.control.send(api.StandbyInvite()).invitation))
        first.restart_from(next_release)
        start_switchover(first)
        second.wait_for(
            lambda: second.control.send(api.StandbyStatus()).is_active, "the old release is the primary"
        )
        wait_until_promotable(second)
        assert first.has_logged("refused the new entry")
        assert first.recorded_format() == second.recorded_format() == NEWEST_FORMAT

        second.restart_from(next_release)
        for site in (first, second):
            site.wait_for(partial(site.has_logged, "applied the new entry"), "the site uses the new format")
            assert site.recorded_format() == NEWEST_FORMAT + 1
        wait_until_promotable(second)
