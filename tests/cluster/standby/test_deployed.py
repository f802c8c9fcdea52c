"""Two sites of three nodes that replicate over TLS, under kills, restarts and a large first sync."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api
from brokers.features.standby.operations.rejoin import Rejoin, temporary_obstacle
from brokers.framework.operations import runner, worker
from brokers.models import Cluster as ClusterRow
from brokers.models import Operation
from tests.cluster.clients import count
from tests.cluster.harness import Cluster
from tests.cluster.machines import Machines, require_namespaces
from tests.cluster.standby.test_review import follow, status, wait_for_round
from tests.cluster.test_standby_failback import Killed, Site
from tests.cluster.traffic import Traffic
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

MAX_LAG_S: Final = 10.0
SWITCHOVER_ROLES: Final = ("primary", "draining", "demoted", "standby")
"""The roles through which a switchover takes the primary."""
MANY_QUEUES: Final = 2000

Sites = tuple[Site, Site]


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[Sites]:
    """Two unpaired sites. They have a network address, which enables TLS, and the test runs on their machine."""
    require_namespaces()
    with Machines(tmp_path, 1) as network, network.all[0].inside():
        homes = [tmp_path / "east", tmp_path / "west"]
        for home, port in zip(homes, (5672, 5772), strict=True):
            assert ClusterConfig.ensure(home, 3, port, network.all[0].address).tls_contexts() is not None
        with Cluster(homes[0], 3, base=5672) as east, Cluster(homes[1], 3, base=5772) as west:
            yield Site(east, tmp_path / "backups"), Site(west, tmp_path / "backups")
            print(east.log_tails(), west.log_tails())


@pytest.fixture
def ports(sites: Sites) -> list[int]:
    """The clients' addresses. ``pair`` adds the second site, which would drop their messages until it follows."""
    return [node.amqp for node in sites[0].cluster.config.nodes]


@pytest.fixture
def traffic(sites: Sites, ports: list[int]) -> Iterator[Traffic]:
    """Traffic to two queues, of which one is consumed only after the test. No confirmed message may be lost."""
    consumed, backlog = flows = Traffic("consumed"), Traffic("backlog")
    for flow in flows:
        sites[0].cluster.control.send(api.DeclareQueue(flow.queue))
        flow.window = 5
        flow.publish(ports)
    consumed.consume(ports)
    yield consumed
    backlog.consume(ports)
    for flow in flows:
        print(flow.queue, flow.finish().check())


def pair(sites: Sites, ports: list[int]) -> Sites:
    follow(sites[0].cluster, sites[1].cluster, MAX_LAG_S)
    wait_for_round(sites[1].cluster)
    ports += [node.amqp for node in sites[1].cluster.config.nodes]
    return sites


def wait_for_progress(traffic: Traffic) -> None:
    target = traffic.confirmed() + 50
    until(lambda: traffic.confirmed() > target, "more messages are confirmed")


def find_coordinator(site: Cluster) -> str:
    leader: str = site.wait_for_quorum()["metadata"]["leader"]
    return leader


def start_switchover(primary: Cluster) -> int:
    """Start a switchover as soon as the primary accepts one, and return the epoch that it ends."""
    epoch = primary.wait_for(lambda: status(primary).epoch, "the status")
    primary.wait_for(
        lambda: primary.control.send(api.StandbySwitchover(epoch)) is None, "a switchover starts"
    )
    return epoch


def finish_switchover(old: Cluster, new: Cluster, epoch: int) -> None:
    """Wait until the roles are reversed. Start the switchover again if the sites have canceled it."""

    def is_finished() -> bool:
        former = status(old)
        successor = status(new)
        if (former.role, former.epoch) == ("primary", epoch):
            old.control.send(api.StandbySwitchover(epoch))
        return (former.role, former.epoch, successor.is_active) == ("standby", epoch + 1, True)

    old.wait_for(is_finished, "the roles are reversed")
    wait_for_round(old)


def switch_over(old: Cluster, new: Cluster) -> None:
    finish_switchover(old, new, start_switchover(old))


def wait_for_step(primary: Cluster, node: str, role: str) -> None:
    """Wait until a switchover has taken ``primary`` to ``role`` or beyond. A step can take milliseconds."""
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    roles = SWITCHOVER_ROLES[SWITCHOVER_ROLES.index(role) :]
    while (current := primary.control.call("site_status_here", node=node)["role"]) not in roles:
        assert time.monotonic() < deadline, f"the primary is still {current}, and not {role}"
    print(f"the kill at the step {role} follows the role {current}")


@pytest.mark.parametrize("victim", ["primary", "standby"])
def test_switchover_survives_a_kill_at_each_step(
    sites: Sites, ports: list[int], traffic: Traffic, victim: str
) -> None:
    old, new = pair(sites, ports)
    old.publish("held", [0])
    for role in SWITCHOVER_ROLES[1:]:
        wait_for_progress(traffic)
        site = (old if victim == "primary" else new).cluster
        node = find_coordinator(site)
        observer = find_coordinator(old.cluster)
        client = old.cluster.connect(old.cluster.node(observer).amqp)
        with client.socket:
            client.consume("held", 1)  # The primary drains for a second, because this message is not acked.
            epoch = start_switchover(old.cluster)
            wait_for_step(old.cluster, observer, role)
            site.kill(node)
        finish_switchover(old.cluster, new.cluster, epoch)
        site.restart(node)
        old, new = new, old
    wait_for_progress(traffic)
    assert len(old.consume("held")) == 1


def test_rolling_restart_of_each_site(sites: Sites, ports: list[int], traffic: Traffic) -> None:
    primary, standby = (site.cluster for site in pair(sites, ports))
    for site in (primary, standby):
        for node in site.names:
            assert site.terminate(node) == 0
            wait_for_progress(traffic)
            wait_for_round(standby)
            site.restart(node)
            site.wait_until_caught_up(traffic.queue)
    assert status(primary).role == "primary"
    assert status(primary).epoch == 1
    assert status(primary).is_lag_enforced
    switch_over(primary, standby)
    wait_for_progress(traffic)


def test_first_sync_of_many_queues_under_traffic(sites: Sites, ports: list[int], traffic: Traffic) -> None:
    primary, standby = sites
    names = [f"queue-{number}" for number in range(MANY_QUEUES)]
    with primary.channel() as channel:
        channel.confirm_delivery()
        for name in names:
            channel.queue_declare(name, durable=True)
            channel.basic_publish("", name, name.encode())
    started_at = time.monotonic()
    confirmed = traffic.confirmed()
    pair(sites, ports)
    print(f"the first sync took {time.monotonic() - started_at:.1f} s")
    assert traffic.confirmed() > confirmed
    assert traffic.history.reconnects == 0, "the first sync has disconnected a publisher"
    switch_over(primary.cluster, standby.cluster)
    wait_for_progress(traffic)
    with standby.channel() as channel:
        assert [name for name in names if channel.basic_get(name)[2] != name.encode()] == []
        assert not any(count(channel, name) for name in names)


@pytest.mark.parametrize("victim", ["former primary", "active site"])
def test_rejoin_survives_a_kill_at_each_step(
    sites: Sites, victim: str, db: None, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = sites
    settings.MQ_HOME = first.home
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    monkeypatch.setenv("MQ_BACKUP_KEY", "the key of both sites")
    confirmed = first.publish("orders", range(100))
    follow(first.cluster, second.cluster)
    wait_for_round(second.cluster)
    second.cluster.close()
    stranded = first.publish("orders", range(100, 130)) + first.publish("refunds", range(10))
    first.cluster.close()
    second.cluster.start()
    second.command("standby", "promote", "--yes")
    confirmed += second.publish("orders", range(130, 160))
    first.cluster.start()
    until(lambda: not temporary_obstacle(first.adapter), "the former primary can rejoin")

    operation = runner.plan_and_confirm(Rejoin(), ClusterRow.objects.get(slug="local"), {})
    site = (first if victim == "former primary" else second).cluster
    steps = set[str]()

    def kill_once_per_step(current: Operation) -> None:
        if current.state in Operation.OPEN_STATES and current.step not in steps:
            steps.add(current.step)
            raise Killed

    while operation.state in Operation.OPEN_STATES:
        try:
            worker.run_to_completion(operation, kill_once_per_step)
        except Killed:
            Operation.objects.filter(pk=operation.pk).update(lease="", leased_until=None)
        # The last kill interrupts the new standby's copy of the queues.
        site.restart(find_coordinator(site))
    assert operation.state == Operation.State.DONE, operation.error
    assert {"saved the stranded messages", "verified the backup", "rejoining"} <= steps
    assert second.command("restore", operation.result["backup"], "--no-definitions")["written"] == len(
        stranded
    )
    wait_for_round(first.cluster)
    switch_over(second.cluster, first.cluster)
    assert Counter(first.consume("orders") + first.consume("refunds")) == Counter(confirmed + stranded)
