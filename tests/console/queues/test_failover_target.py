from __future__ import annotations

from dataclasses import replace

from brokers.framework.operations import OPERATION_TYPES
from brokers.models import Cluster
from tests.console.fakes.cluster import FakeCluster, queue
from tests.plans import refusal_of


def test_a_failover_avoids_drained_nodes(row: Cluster, fake: FakeCluster) -> None:
    fake.put(queue("work"))
    kind = OPERATION_TYPES["failover"]
    params = kind.load({"vhost": "/", "name": "work"})
    fake.nodes[2] = replace(fake.nodes[2], state="draining")
    assert kind.plan(row, fake, params).params.target == "node3"
    fake.nodes[3] = replace(fake.nodes[3], state="draining")
    assert "drained nodes" in refusal_of(kind.plan(row, fake, params))
    bulk = OPERATION_TYPES["transfer-leadership"]
    assert bulk.plan(row, fake, bulk.load({"queues": [["/", "work"]]})).refusal
