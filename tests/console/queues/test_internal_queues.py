"""The console's own queues are hidden from lists and totals, but not from health checks."""

from __future__ import annotations

import pytest

from brokers.backup_storage.errors import BackupError
from brokers.domain.types import CONSOLE_VHOST, ClusterUpdate
from brokers.features.backups.renaming import Renaming
from brokers.framework.live import placement
from brokers.framework.live.state import State
from brokers.models import Cluster
from monitoring.alerts.views import live
from monitoring.timeseries.live import CLUSTER, compute_metrics
from tests.console.fakes.cluster import FakeCluster, node, queue

NODES = [node(number) for number in (1, 2, 3)]
TASKS = queue("mqconsole", CONSOLE_VHOST, messages=5, ready=5, publish_rate=2.0)


def test_the_live_state_lists_only_application_queues() -> None:
    state = State()
    state.apply(ClusterUpdate(full=True, nodes=NODES, queues=[TASKS]))
    assert state.queues == {}
    assert state.totals.messages == 0
    assert dict(state.vhosts) == {}
    assert placement.leader_distribution(state).is_balanced
    delta = state.apply(ClusterUpdate(removed_queues=[TASKS.key]))
    assert delta.queues == set()
    assert delta.internal_queues == {TASKS.key}
    assert state.internal_queues == {}


def test_api_lists_and_bulk_selections_omit_internal_queues(row: Cluster, fake: FakeCluster) -> None:
    fake.put(TASKS)
    assert TASKS not in row.queues()


def test_internal_queues_do_not_count_toward_cluster_metrics() -> None:
    metrics = compute_metrics(NODES, [TASKS])[CLUSTER]
    assert metrics["queues"] == 0
    assert metrics["depth"] == 0
    assert metrics["publish_rate"] == 0


def test_a_lost_quorum_raises_an_alert(row: Cluster) -> None:
    state = State()
    stuck = queue("mqconsole", CONSOLE_VHOST, leader=None, state="no-quorum")
    state.apply(ClusterUpdate(full=True, nodes=NODES, queues=[stuck]))
    assert live.find_live_alerts(row, state)


def test_a_restore_cannot_rename_to_the_reserved_vhost() -> None:
    with pytest.raises(BackupError, match="Cannot rename to"):
        Renaming.parse([("vhost", "", "shop", CONSOLE_VHOST)])
