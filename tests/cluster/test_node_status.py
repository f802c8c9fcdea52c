"""The status of a node after a drain, a graceful shutdown and a kill."""

from __future__ import annotations

from brokers.adapters.embedded.cluster import EmbeddedCluster
from monitoring.timeseries.collector.outages import OutageTracker
from tests.cluster.clients import channel_on
from tests.cluster.harness import Cluster


def test_a_drain_a_shutdown_and_a_kill_are_distinguished(cluster: Cluster) -> None:
    adapter = EmbeddedCluster(cluster.config.home)
    outages = OutageTracker()
    with channel_on(cluster, "node3") as channel:
        channel.queue_declare("orders", durable=True)

    def wait_for_status(status: str) -> None:
        def has_status() -> bool:
            nodes = {node.name: node for node in adapter.status().nodes}
            outages.observe(0.0, nodes)
            return nodes["node3"].status == status

        cluster.wait_for(has_status, f"node3 is {status}")

    adapter.node_control().drain("node3")
    wait_for_status("drained")
    adapter.node_control().undrain("node3")
    wait_for_status("running")
    cluster.terminate("node3")
    wait_for_status("stopped")
    cluster.restart("node3")
    wait_for_status("running")
    cluster.kill("node3")
    wait_for_status("down")
    assert [outage.announced_shutdown for outage in outages.update_effects(0.0, {})] == [True, False]
