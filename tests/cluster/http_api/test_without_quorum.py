"""The management API of a node that has lost the majority of its cluster."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from brokers.adapters.embedded import logins
from tests.cluster.harness import Cluster
from tests.cluster.management_api import management_api

CHANGES: dict[str, dict[str, object]] = {
    "queues/%2F/mail": {"durable": True},
    "exchanges/%2F/events": {"type": "topic"},
    "vhosts/shop": {},
    "users/anna": {"password": "secret", "tags": ""},
    "policies/%2F/limit": {"pattern": "", "definition": {"max-length": 1}},
}
FAILING_CHECKS = (
    "is-in-service",
    "ready-to-serve-clients",
    "virtual-hosts",
    "metadata-store/initialized",
    "quorum-queues-without-elected-leaders/all-vhosts",
)
READS = (
    "overview",
    "nodes",
    "queues",
    "queues/%2F/orders",
    "exchanges",
    "users",
    "vhosts",
    "definitions",
    "health/checks/alarms",
)


def test_only_health_checks_are_answered(make_cluster: Callable[..., Cluster]) -> None:
    cluster = make_cluster(3).start()
    with management_api(cluster) as api, ThreadPoolExecutor(len(CHANGES)) as pool:
        assert api.put("queues/%2F/orders", json={"durable": True}).status_code == 201
        cluster.kill("node2")
        cluster.kill("node3")
        cluster.wait_for(
            lambda: all(api.get(f"health/checks/{name}").status_code == 503 for name in FAILING_CHECKS),
            "the health checks to fail",
        )
        changes = [pool.submit(api.put, path, json=body) for path, body in CHANGES.items()]
        for request in [*changes, *(pool.submit(api.get, path) for path in READS)]:
            response = request.result()
            assert response.status_code == 503
            assert "cannot reach a majority" in response.json()["reason"]
        assert list(cluster.control.call("overview")["exchanges"]) == ["/"]
        assert api.get("health/checks/local-alarms").status_code == 200
        assert api.get("health/checks/local-alarms", auth=("guest", "wrong")).status_code == 401
        assert api.get("health/checks/virtual-hosts").json()["virtual-hosts"] == []
        with pytest.raises(logins.BrokerUnavailable):
            logins.authenticate(cluster.config.home, "guest", "guest", "127.0.0.1")
