"""Clusters of real processes for the tests of this folder."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.cluster.harness import Cluster, failures, remove_home

_NETWORK_NAMESPACE = Path("/proc/thread-self/ns/net")
_INITIAL_NETWORK_NAMESPACE = _NETWORK_NAMESPACE.readlink()
_FAILED = pytest.StashKey[bool]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, Any]:
    """Record failures, so that the fixtures below print the node logs."""
    report = yield
    if report.failed:
        item.stash[_FAILED] = True
    return report


@pytest.fixture
def make_cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Callable[..., Cluster]]:
    """A factory ``(nodes=3, env=None, home=None, base=None)`` for unstarted clusters, killed after the test."""
    clusters: list[Cluster] = []
    with ExitStack() as stack:

        def make(
            nodes: int = 3,
            env: dict[str, str] | None = None,
            home: Path | None = None,
            base: int | None = None,
        ) -> Cluster:
            cluster = Cluster(home or tmp_path / f"cluster{len(clusters) + 1}", nodes, env, base)
            clusters.append(stack.enter_context(cluster))
            return cluster

        yield make
        if request.node.stash.get(_FAILED, False):
            for cluster in clusters:
                print(cluster.log_tails())


@pytest.fixture(scope="package")
def _reusable_clusters() -> Iterator[list[Cluster]]:
    """The running cluster that the worker's previous module left, if any."""
    clusters: list[Cluster] = []
    yield clusters
    for cluster in clusters:
        cluster.close()
        remove_home(cluster.config.home)


@pytest.fixture(scope="module")
def _cluster_of_module(
    _reusable_clusters: list[Cluster], tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """The worker's cluster. It is replaced after a module that stops a node or fails."""
    # A cluster's loopback ports are reachable only from the network namespace in which it was started.
    is_shareable = _NETWORK_NAMESPACE.readlink() == _INITIAL_NETWORK_NAMESPACE
    with ExitStack() as cleanup:
        if is_shareable and _reusable_clusters:
            cluster = cleanup.enter_context(_reusable_clusters.pop())
        else:
            cluster = cleanup.enter_context(Cluster(tmp_path_factory.mktemp("cluster") / "home")).start()
        pids = list(map(cluster.pid, cluster.names))
        failure_count = len(failures)
        yield cluster
        if (
            is_shareable
            and list(map(cluster.pid, cluster.running())) == pids
            and len(failures) == failure_count
        ):
            cleanup.pop_all()
            _reusable_clusters.append(cluster)


@pytest.fixture
def cluster(_cluster_of_module: Cluster, request: pytest.FixtureRequest) -> Iterator[Cluster]:
    """A healthy, empty three-node cluster. Tests share its processes, and each gets a new virtual host."""
    _cluster_of_module.reset()
    yield _cluster_of_module
    if request.node.stash.get(_FAILED, False):
        print(_cluster_of_module.log_tails())
