"""Two sites on separate machines, which replicate over TLS."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers.embedded.engine.cluster_format import NEWEST_FORMAT
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.client import ControlClient, Endpoint
from brokers.embedded.engine.control.protocol import AUTH, SITE, SITE_INVITATION, ControlError
from brokers.embedded.engine.control.site_rows import SiteStatus
from brokers.embedded.engine.core.metadata.site_pair import SiteReport
from brokers.embedded.engine.node.site_guard import LAG_EXCEEDED
from tests.cluster.harness import Control
from tests.cluster.machines import Machine, Machines, require_namespaces
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

MAX_LAG_S = 5.0


class Site:
    """A cluster of one node that listens on its machine's address."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        machine.run_nodes(MQ_HOST=machine.address, MQ_NODES="1")
        config = ClusterConfig.load(machine.home)
        self.endpoint = Endpoint("node1", machine.address, config.nodes[0].peer)
        self._control = Control.from_config(config)

    def send[Result](self, command: api.Command[Result], client: ControlClient | None = None) -> Result:
        """Send ``command`` from this site's machine, by default to its own node."""
        with self.machine.inside():
            return (client or self._control).send(command, timeout=WAIT_TIMEOUT_S)

    def status(self) -> SiteStatus:
        return self.send(api.StandbyStatus())

    def count_stored(self) -> int:
        return sum(queue.term_history.end for queue in self.send(api.SiteTermHistories()))

    def open_channel(self) -> BlockingChannel:
        with self.machine.inside():
            parameters = pika.ConnectionParameters("127.0.0.1", heartbeat=0, stack_timeout=WAIT_TIMEOUT_S)
            return pika.BlockingConnection(parameters).channel()


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    require_namespaces()
    with Machines(tmp_path, 2) as network:
        yield network


def publish(channel: BlockingChannel, numbers: range) -> None:
    for number in numbers:
        channel.basic_publish("", "orders", b"%d" % number)


def test_partition_blocks_the_primary_and_promotion_fences_it(machines: Machines) -> None:
    first, second = map(Site, machines.all)
    confirming = first.open_channel()
    confirming.confirm_delivery()
    confirming.queue_declare("orders", durable=True)
    publish(confirming, range(10))
    consumer = first.open_channel()
    deliveries = consumer.consume("orders", inactivity_timeout=WAIT_TIMEOUT_S)
    assert int(next(deliveries)[2]) == 0
    second.send(api.StandbyFollow(first.send(api.StandbyInvite(max_lag_s=MAX_LAG_S)).invitation))
    publish(confirming, range(10, 20))
    assert [int(body) for _, _, body in islice(deliveries, 19)] == [*range(1, 20)], (
        "pairing affects no client"
    )
    consumer.connection.close()
    until(lambda: second.count_stored() == 20, "the standby has all messages")
    until(lambda: second.status().is_lag_enforced, "the standby knows that the primary enforces the limit")
    with pytest.raises(pika.exceptions.AMQPConnectionError, match=r"320.*standby"):
        second.open_channel()
    # Compose and Kubernetes use this probe. A standby that failed it could not be reached or upgraded.
    second.machine.manage("cluster", "health", "serving")

    machines.set_all_links(first.machine, loss=1.0)
    until(lambda: (second.status().recovery_point_s or 0) > MAX_LAG_S, "the lag rises")
    until(lambda: not first.status().is_active, "the primary stops serving")
    blocked = first.open_channel()
    reasons = list[str]()
    blocked.connection.add_on_connection_blocked_callback(
        lambda _, frame: reasons.append(frame.method.reason)
    )
    publish(blocked, range(20, 21))
    until(lambda: blocked.connection.process_data_events(0) or reasons, "the publisher is blocked")
    assert reasons == [LAG_EXCEEDED]
    assert first.count_stored() == 20
    first.machine.manage("cluster", "health", "serving")

    second.send(api.StandbyPromote(second.status().epoch))
    until(lambda: second.status().is_active, "the standby is promoted")
    promoted = second.open_channel()
    promoted.confirm_delivery()
    publish(promoted, range(100, 110))

    machines.set_all_links(first.machine)
    until(lambda: first.status().role == "fenced", "the former primary is fenced")
    with pytest.raises(pika.exceptions.AMQPConnectionError, match="320"):
        first.open_channel()
    first.machine.manage("cluster", "health", "serving")
    assert first.send(api.StandbyStranded()) == []
    first.send(api.StandbyRejoin(0))
    until(lambda: first.count_stored() == 30, "the former primary follows the new one")
    bodies = iter(lambda: promoted.basic_get("orders", auto_ack=True)[2], None)
    assert list(map(int, bodies)) == [*range(20), *range(100, 110)]


def test_site_credentials_permit_only_replication(machines: Machines) -> None:
    primary, other = map(Site, machines.all)

    def call[Result](credential: str, key: str, command: api.Command[Result]) -> Result:
        return other.send(command, ControlClient.for_applicant(primary.endpoint, key.encode(), credential))

    def assert_refused[Result](
        credential: str, key: str, command: api.Command[Result], reason: str = ""
    ) -> None:
        with pytest.raises(ControlError, match=reason or None) as refusal:
            call(credential, key, command)
        assert refusal.value.code == AUTH

    def assert_disconnected[Result](credential: str, key: str, command: api.Command[Result]) -> None:
        with pytest.raises(ControlError, match="the node closed the connection"):
            call(credential, key, command)

    # The test pairs in place of a standby, so that it knows the site key.
    invitation = primary.send(api.StandbyInvite()).invitation
    invitation_key = invitation.rpartition("/")[2]
    site_key = "the key of the test's site"
    report = SiteReport(
        "another", "another", 1, 0, ("127.0.0.1:1",), "primary", 0, None, None, "", "", 0, NEWEST_FORMAT
    )
    pair = api.SitePair(report, site_key, None, has_tls=True)
    assert_refused(SITE_INVITATION, "a wrong key", pair)
    assert_disconnected(SITE_INVITATION, invitation_key, api.StandbyDetach())
    call(SITE_INVITATION, invitation_key, pair)
    assert call(SITE, site_key, api.SiteTermHistories()) == []

    assert_refused(SITE_INVITATION, invitation_key, api.SiteDefinitions(), "already used")
    with pytest.raises(ControlError, match="already used"):
        other.send(api.StandbyFollow(invitation))
    assert_refused(SITE, "a wrong key", api.SiteTermHistories())
    assert_refused(SITE, invitation_key, api.SiteTermHistories())
    for command in (
        api.GetSnapshot(),
        api.StandbyInvite(),
        api.StandbyDetach(),
        api.SiteAppendHere([], b""),
        pair,
    ):
        assert_disconnected(SITE, site_key, command)
    with pytest.raises(ControlError):
        other.send(api.SiteTermHistories(), ControlClient([primary.endpoint], site_key.encode(), None, SITE))
    assert call(SITE, site_key, api.SiteTermHistories()) == []

    other.send(api.StandbyFollow(primary.send(api.StandbyInvite()).invitation))
    until(lambda: primary.status().promotable, "the new standby is in sync")
    assert_refused(SITE, site_key, api.SiteTermHistories())
