"""Random AMQP programs have the same results on this broker and on RabbitMQ 4.2.

``DIFFERENTIAL=first:count`` selects the seeds. ``make fuzz`` sets it to fresh ones.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.bench.rabbitmq import RabbitCluster
from tests.cluster.harness import Cluster
from tests.peers.differential.differences import DIFFERENCES, Difference, explain
from tests.peers.differential.programs import Generator
from tests.peers.differential.runner import CAREFUL_PAUSE_S, Runner

VHOST = "differential"
FIRST_SEED, SEED_COUNT = map(int, os.environ.get("DIFFERENTIAL", "0:5").split(":"))
SEEDS = [
    pytest.param(FIRST_SEED + index, marks=() if index < 2 else pytest.mark.slow)
    for index in range(SEED_COUNT)
]
REGRESSION_SEEDS = (
    61439554,
    61439561,
    61439570,
    124280769,
    124280771,
    124280780,
    132079073,
    247715460,
    272599532,
    694852993,
)
"""Every seed that has failed. Never remove one."""


@pytest.fixture(scope="module")
def runner(nodes: Cluster, rabbit: RabbitCluster) -> Iterator[Runner]:
    nodes.control.call("set_vhost", {"name": VHOST})
    full_access = dict.fromkeys(("configure", "write", "read"), ".*")
    nodes.control.call("set_permissions", {"user": "guest", "vhost": VHOST, **full_access})
    url = f"vhosts/{VHOST}"
    with rabbit.open_api() as api:
        api.put(url, json={}).raise_for_status()  # This also grants permissions to its creator.
        yield Runner(nodes.config.nodes[0].amqp, rabbit.ports[0], VHOST)
        api.delete(url).raise_for_status()
    nodes.control.call("delete_vhost", {"name": VHOST})


@pytest.mark.parametrize("seed", SEEDS)
def test_both_brokers_agree(runner: Runner, seed: int) -> None:
    print(f"replay with DIFFERENTIAL={seed}:1")  # pytest shows this after any failure.
    mismatch = runner.find_unexplained(Generator(seed).program())
    assert mismatch is None, f"the shrunk program is:\n{mismatch}"


@pytest.mark.parametrize("seed", REGRESSION_SEEDS)
def test_regression_seed_passes(runner: Runner, seed: int) -> None:
    test_both_brokers_agree(runner, seed)


@pytest.mark.slow
@pytest.mark.parametrize("difference", DIFFERENCES, ids=lambda difference: difference.name)
def test_each_deliberate_difference_still_exists(runner: Runner, difference: Difference) -> None:
    mismatch = runner.compare(difference.example, CAREFUL_PAUSE_S)
    assert mismatch is not None
    assert explain(mismatch) == difference.name, str(mismatch)
