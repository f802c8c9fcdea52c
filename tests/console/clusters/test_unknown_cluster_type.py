"""A cluster of a kind that has no adapter reports the problem and does not affect other clusters."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from django.test import Client
from django.views import View

from brokers.features.clusters.forms import ClusterForm
from brokers.framework.live.watcher import get_watcher
from brokers.framework.ui.base import PageView
from brokers.models import Cluster
from tests.console.fakes.cluster import FakeCluster
from tests.timeouts import WAIT_TIMEOUT_S
from tests.url_patterns import path_of, patterns

EXPECTED_MESSAGE = "unsupported cluster type &#x27;pigeons&#x27;"


@pytest.fixture
def unknown_cluster(row: Cluster, fake: FakeCluster) -> Cluster:
    """Add a cluster of an unknown kind next to the embedded one."""
    return Cluster.objects.create(slug="abroad", name="Abroad", kind="pigeons")


@pytest.mark.slow
def test_live_pages_of_an_unknown_kind_do_not_crash(unknown_cluster: Cluster, viewer: Client) -> None:
    viewer.raise_request_exception = False
    values = {"cluster": unknown_cluster.slug, "vhost": "/", "name": "hello"}
    pages = [
        path_of(pattern, names, values)
        for pattern, names in patterns()
        if issubclass(getattr(pattern.callback, "view_class", View), PageView)
    ]
    assert len(pages) > 20
    assert [path for path in pages if viewer.get(path).status_code == 500] == []
    assert EXPECTED_MESSAGE in viewer.get(f"/clusters/{unknown_cluster.slug}/").content.decode()


def test_other_clusters_are_still_monitored_and_administered(
    unknown_cluster: Cluster, row: Cluster, login_as: Callable[[str], Client]
) -> None:
    admin = login_as("admin")
    assert get_watcher(row).state.is_initialized.wait(
        WAIT_TIMEOUT_S
    )  # /readyz waits only briefly for the first state
    response = admin.get("/readyz")
    assert response.status_code == 200
    assert response.json()["clusters"] == {"abroad": "unknown kind", "local": "ok"}
    for page in ("/metrics", "/metrics/per-object", "/metrics/detailed?family=connection_metrics"):
        assert 'cluster="local"' in admin.get(page).content.decode()
    users = admin.get("/admin/brokers/brokeruser/").content.decode()
    assert "this cluster type does not support administration from the console" in users
    assert "guest" in users


def test_cluster_can_be_renamed_but_keeps_its_kind(
    unknown_cluster: Cluster, login_as: Callable[[str], Client]
) -> None:
    page = f"/clusters/local/settings/clusters/of/{unknown_cluster.slug}/"
    assert login_as("admin").post(page, {"name": "Far away", "kind": "embedded"}).status_code == 302
    unknown_cluster.refresh_from_db()
    assert unknown_cluster.name == "Far away"
    assert unknown_cluster.kind == "pigeons"


def test_form_offers_only_kinds_that_can_be_added(row: Cluster) -> None:
    assert ClusterForm().kinds == ["rabbitmq"]
    row.delete()
    assert ClusterForm().kinds == ["embedded", "rabbitmq"]
