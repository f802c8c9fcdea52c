"""The adapter handles responses that were read in the source of releases that the tests cannot run."""

from __future__ import annotations

from dataclasses import replace

import pytest

from brokers.adapters.compat import releases
from brokers.adapters.rabbitmq.cluster import RabbitMQCluster
from brokers.adapters.rabbitmq.commands import Commands
from brokers.adapters.rabbitmq.policies import resolve_queue_behavior
from brokers.domain.errors import RequestRejected
from brokers.domain.types import Queue
from mqconsole.paths import SOURCE_ROOT
from tests.unit.adapters.rabbitmq.test_membership import KEY, STATUS, connect, member


@pytest.mark.parametrize("output", ["{migrated,b}", "{ok,b}", "{error,ra_members_timeout}"])
@pytest.mark.parametrize("leader", "ab")
@pytest.mark.usefixtures("virtual_clock")
def test_a_transfer_is_judged_by_the_leader(
    monkeypatch: pytest.MonkeyPatch, output: str, leader: str
) -> None:
    def status(leader: str) -> object:
        return [member(node, "leader" if node == leader else "follower", 2) for node in "abc"]

    def run(*_arguments: object) -> str:
        api.answers[STATUS] = status(leader)
        if "error" in output:
            raise RequestRejected(output)
        return output

    cluster, api = connect(status("a"), "4.3.5")
    cluster = RabbitMQCluster(replace(cluster._settings, commands=Commands("local")), api.management)
    monkeypatch.setattr(Commands, "_run", run)
    if leader == "b":
        assert cluster.transfer_leadership(*KEY, "b").target == "b"
    else:
        with pytest.raises(RequestRejected, match=output):
            cluster.transfer_leadership(*KEY, "b")


@pytest.mark.parametrize(("version", "levels"), [("3.13.7", 1), ("4.2.9", 2), ("4.3.0", 32)])
def test_priority_levels_of_quorum_queues(version: str, levels: int) -> None:
    priorities = resolve_queue_behavior(version, Queue(*KEY, "quorum"), []).priorities
    assert len(set(map(priorities.level_of, range(256)))) == levels


def test_every_difference_is_documented() -> None:
    text = (SOURCE_ROOT / "docs/reference/rabbitmq-releases.md").read_text()
    for name, since in vars(releases).items():
        if name.isupper() and "TESTED" not in name:
            assert f"| {'.'.join(map(str, since))} | `{name}` |" in text
