"""Random AMQP programs have the same results on this broker and on RabbitMQ 4.2.

``--seed`` and ``--seeds`` replace the fixed seeds and the regression seeds.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.bench.rabbitmq import RabbitCluster
from tests.cluster.harness import Cluster
from tests.peers.differential.differences import DIFFERENCES, Difference, explain
from tests.peers.differential.programs import Generator
from tests.peers.differential.runner import CAREFUL_PAUSE_S, Runner

VHOST = "differential"
FIXED_SEEDS = range(5)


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


def test_both_brokers_agree(runner: Runner, fuzz_seed: int) -> None:
    mismatch = runner.find_unexplained(Generator(fuzz_seed).program())
    assert mismatch is None, f"the shrunk program is:\n{mismatch}"


@pytest.mark.slow
@pytest.mark.parametrize("difference", DIFFERENCES, ids=lambda difference: difference.name)
def test_each_deliberate_difference_still_exists(runner: Runner, difference: Difference) -> None:
    mismatch = runner.compare(difference.example, CAREFUL_PAUSE_S)
    assert mismatch is not None
    assert explain(mismatch) == difference.name, str(mismatch)
