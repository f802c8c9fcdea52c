"""Shovels on real nodes: the shared scenarios, placement, failures and access control."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.definitions import without_link_resources
from brokers.embedded.engine.core.metadata.topology import Permission
from brokers.embedded.engine.links.shovel import CHECKPOINT_INTERVAL_S
from tests.cluster.clients import get
from tests.cluster.harness import Cluster, free_port
from tests.cluster.shovels import FULL_AT_TWO, PREFETCH, Queue, Scenarios, Shovel, uri_of
from tests.cluster.standby.test_review import follow, start_switchover, status, wait_for_round
from tests.timeouts import WAIT_TIMEOUT_S, until


def create_shovel(cluster: Cluster) -> Shovel:
    port = cluster.node("node1").amqp
    return Shovel(cluster, Queue(port, is_local=True), Queue(port, is_local=True))


def collect_status_events(shovel: Shovel) -> Queue:
    events = Queue(shovel.source.port)
    events.declare()
    with events.channel() as channel:
        channel.queue_bind(events.name, "amq.rabbitmq.event", "shovel.worker.status")
    return events


@pytest.fixture
def shovel(cluster: Cluster) -> Iterator[Shovel]:
    with closing(create_shovel(cluster)) as shovel:
        yield shovel


class TestWithinOneCluster(Scenarios):
    pass


def test_unroutable_messages_are_dropped_on_request(shovel: Shovel) -> None:
    shovel.fill(5)
    shovel.define(dest_queue=None, dest_exchange="amq.direct", dest_drop_unroutable=True)
    until(lambda: shovel.wait_for("running").forwarded == 5, "all messages are dropped")


def test_kept_route_is_stored_but_not_followed(shovel: Shovel) -> None:
    source = shovel.source
    destination = shovel.destination
    exchange = shovel.name
    shovel.fill(1)
    with source.channel() as channel:
        channel.exchange_declare(exchange, "fanout")
        channel.queue_bind(source.name, exchange)
        source.publish([1], exchange, user_id="guest", priority=3, expiration="9000000")
        source.publish([2], headers={"CC": [destination.name + "x", source.name]})
        source.publish([3], exchange, headers={"x-moved-from-exchange": "forged"})
        channel.exchange_delete(exchange)
    with destination.channel() as channel:
        channel.queue_delete(destination.name)
    shovel.define(dest_keep_route=True, dest_predeclared=True)
    shovel.wait_for("blocked", "declare the queue")
    destination.declare(FULL_AT_TWO)
    methods, properties, bodies = zip(*destination.receive(4), strict=True)
    assert bodies == (b"0", b"1", b"2", b"3")
    assert [(item.exchange, item.routing_key) for item in methods] == [
        ("", source.name),
        (exchange, source.name),
    ] * 2
    assert properties[1].user_id == "guest"
    assert properties[1].priority == 3
    assert properties[1].expiration == "9000000"
    assert [list(item.headers or ()) for item in properties] == [[], [], ["CC"], []]
    until(lambda: shovel.wait_for("running").forwarded == 4 and not source.count(), "no copy has returned")


def test_copy_of_a_stream_outlives_its_shovel_but_not_its_destination(shovel: Shovel) -> None:
    source = shovel.source
    destination = shovel.destination
    source.declare({"x-queue-type": "stream"})
    destination.declare()
    for numbers in (range(3), range(3, 5)):
        source.publish(numbers)
        shovel.define(dest_keep_route=True, src_consumer_args={"x-stream-offset": "first"})
        assert destination.take(len(numbers)) == list(numbers)
        wait_until_saved(shovel)
        shovel.delete()
    with destination.channel() as channel:
        channel.queue_delete(destination.name)
    shovel.define(dest_keep_route=True, src_consumer_args={"x-stream-offset": "first"})
    until(lambda: shovel.wait_for("running").is_caught_up, "the shovel has caught up")
    assert destination.take() == list(range(5))


def wait_until_saved(shovel: Shovel) -> None:
    until(lambda: (row := shovel.wait_for("running")).forwarded and not row.unacked, "the offset is saved")


@pytest.mark.parametrize("offset", ["first", "next"])
def test_two_streams_into_one_queue_keep_their_offsets(shovel: Shovel, cluster: Cluster, offset: str) -> None:
    shovel.destination.declare()
    with closing(Shovel(cluster, Queue(shovel.source.port, is_local=True), shovel.destination)) as other:
        for number, link in enumerate((shovel, other)):
            link.source.declare({"x-queue-type": "stream"})
            link.define(dest_keep_route=True, src_consumer_args={"x-stream-offset": offset})
            link.wait_for("running")
            link.source.publish([number])
            wait_until_saved(link)
        shovel.pause()
        shovel.source.publish([2, 3])
        shovel.pause(False)
        assert shovel.destination.take(4) == [0, 1, 2, 3]


def test_limited_copy_of_a_stream_inherits_no_progress(shovel: Shovel) -> None:
    shovel.source.declare({"x-queue-type": "stream"})
    shovel.destination.declare()
    for number in range(2):
        shovel.source.publish([number])
        first = {"x-stream-offset": "first"}
        shovel.define(dest_keep_route=True, src_consumer_args=first, src_delete_after="queue-length")
        until(lambda: not shovel.exists(), "the shovel has deleted itself")
        assert shovel.destination.take() == list(range(number + 1))


def test_copy_of_a_stream_continues_after_a_switchover(
    shovel: Shovel, make_cluster: Callable[..., Cluster]
) -> None:
    primary, standby = (make_cluster(1).start() for _ in range(2))
    earlier, destination = (Queue(primary.node("node1").amqp, is_local=True) for _ in range(2))
    earlier.declare()  # The destination then has another Raft group on the standby.
    with earlier.channel() as channel:
        channel.queue_delete(earlier.name)
    copy = Shovel(primary, Queue(shovel.source.port), destination)
    copy.source.declare({"x-queue-type": "stream"})
    destination.declare()
    copy.define(dest_keep_route=True, src_consumer_args={"x-stream-offset": "first"})
    copy.source.publish(range(3))
    assert destination.take(3) == [0, 1, 2]
    wait_until_saved(copy)
    copy.pause()
    follow(primary, standby)
    wait_for_round(standby)
    copy.source.publish([3, 4])
    start_switchover(primary)
    until(lambda: status(standby).role == "primary", "the standby is the primary")
    copy.host, destination.port = standby, standby.node("node1").amqp
    copy.pause(False)
    assert destination.take(2) == [3, 4]


def test_no_publish_overtakes_a_rejected_one(shovel: Shovel) -> None:
    """The small messages fit behind the large one, which is rejected when the publish window is wide."""
    source = shovel.source
    destination = shovel.destination
    source.declare()
    destination.declare({"x-max-length-bytes": 600_100, "x-overflow": "reject-publish"})
    with source.channel() as channel:
        channel.queue_bind(destination.name, "amq.direct", source.name)
        for number in range(400):
            channel.basic_publish(
                "", source.name, str(number).ljust(600_000 if number == 300 else 0).encode()
            )
    source.wait_for(400)
    settings = {"dest_queue": None, "dest_exchange": "amq.direct", "src_prefetch_count": 400}
    shovel.define(dest_uri=uri_of(destination.port), **settings)
    shovel.wait_for("blocked", "full")
    assert destination.take(400) == list(range(400))


def test_message_that_closes_the_destination_channel_is_kept(shovel: Shovel, cluster: Cluster) -> None:
    shovel.source.declare({"x-queue-type": "quorum", "x-delivery-limit": 1})
    shovel.source.publish(range(5), user_id="guest")
    cluster.control.send(api.SetUser("mover", "secret"))
    cluster.control.send(api.SetPermissions(Permission(".*", ".*", ".*"), "mover", "/"))
    shovel.define(dest_uri=f"amqp://mover:secret@127.0.0.1:{shovel.source.port}")
    shovel.wait_for("error", "user_id")
    cluster.control.send(api.SetUser("mover", "secret", tags=["impersonator"]))
    assert shovel.destination.take(5) == list(range(5))


@pytest.mark.parametrize("overflow", ["reject-publish", "reject-publish-dlx"])
def test_retries_add_no_copy_to_other_queues(shovel: Shovel, overflow: str) -> None:
    healthy = Queue(shovel.source.port)
    dead = Queue(shovel.source.port)
    for queue in (shovel.source, healthy, dead):
        queue.declare()
    dead_lettering = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead.name}
    shovel.destination.declare({"x-max-length": 50, "x-overflow": overflow, **dead_lettering})
    with healthy.channel() as channel:
        for queue in (healthy, shovel.destination):
            channel.queue_bind(queue.name, "amq.direct", shovel.source.name)
    shovel.source.publish(range(60))  # Several are in flight at the first rejection.
    shovel.define(dest_queue=None, dest_exchange="amq.direct")
    shovel.wait_for("blocked", "full")
    assert shovel.destination.take(60) == list(range(60))
    shovel.source.wait_for(0)
    assert healthy.take() == list(range(60))
    dead_letters = dead.take()
    assert len(dead_letters) == len(set(dead_letters))
    assert bool(dead_letters) == overflow.endswith("dlx")


def test_restarts_of_a_blocked_shovel_use_no_delivery_attempt(shovel: Shovel) -> None:
    shovel.source.declare({"x-queue-type": "quorum", "x-delivery-limit": 0})
    shovel.source.publish(range(5))
    for delay in (0.1, 0.2, 0.3):
        shovel.define(dest_queue=None, dest_exchange="amq.direct", reconnect_delay=delay)
        row = shovel.wait_for("blocked", "unroutable")
    assert row.unacked == 1
    shovel.destination.declare()
    shovel.define()
    assert shovel.destination.take(5) == list(range(5))


def test_delete_after_counts_equal_bodies(shovel: Shovel) -> None:
    shovel.fill(0)
    shovel.source.publish([1] * 50)
    shovel.define(src_delete_after=33, dest_queue="missing", dest_predeclared=True)
    shovel.wait_for("blocked")
    shovel.define(src_delete_after=33)
    until(lambda: not shovel.exists(), "the shovel has deleted itself")
    shovel.source.wait_for(17)
    assert shovel.destination.count() == 33


@pytest.mark.slow
def test_delete_after_does_not_wait_for_a_full_prefetch_of_one_group(
    make_cluster: Callable[..., Cluster],
) -> None:
    shovel = create_shovel(make_cluster(1).start())
    total = int(WAIT_TIMEOUT_S / CHECKPOINT_INTERVAL_S) + 10  # Too many for one message per interval.
    shovel.source.declare({"x-group-header": "account"})
    shovel.source.publish(range(total), headers={"account": "a"})
    shovel.define(src_delete_after="queue-length")
    until(lambda: not shovel.exists(), "the shovel has deleted itself")
    assert list(dict.fromkeys(shovel.destination.take())) == list(range(total))


def test_acknowledgements_close_the_breaker_of_a_local_source(shovel: Shovel, cluster: Cluster) -> None:
    source = shovel.source
    source.declare({"x-breaker-threshold": 50, "x-breaker-min-deliveries": 5})
    source.publish(range(50))
    with source.channel() as channel:
        for tag in [channel.basic_get(source.name)[0].delivery_tag for _ in range(10)]:
            channel.basic_reject(tag)

    def gate() -> Any:
        return cluster.control.call("queue_at_leader", {"name": source.name})["gate"]

    cluster.wait_for(lambda: gate()["breaker_trips"], "the breaker has opened")
    shovel.define()
    cluster.wait_for(lambda: gate()["breaker"] == "closed", "the breaker has closed")
    shovel.destination.take_all_of(50, 0)


def test_deleted_queues_are_reported(shovel: Shovel) -> None:
    events = collect_status_events(shovel)  # In the status, a failed reconnect would replace the error.
    shovel.define()
    shovel.wait_for("running")
    with shovel.source.channel() as channel:
        channel.queue_delete(shovel.source.name)
        until(lambda: "canceled the consumer" in str(get(channel, events.name)[1].headers), "it is reported")
        shovel.wait_for("running")
        channel.queue_delete(shovel.destination.name)
    shovel.source.publish([1])
    shovel.wait_for("blocked", "declare the queue")
    shovel.destination.declare()
    assert shovel.destination.take(1) == [1]


def test_own_queue_is_deleted_with_the_shovel(shovel: Shovel, cluster: Cluster) -> None:
    shovel.define(src_queue=None, src_exchange="amq.fanout")
    shovel.wait_for("running")
    until(lambda: len(cluster.snapshot()["queues"]) == 2, "both queues exist")
    exported = without_link_resources(cluster.control.send(api.ListDefinitions(["queues", "bindings"])))
    assert [row["name"] for row in exported["queues"]] == [shovel.destination.name]
    assert exported["bindings"] == []
    shovel.delete()
    until(lambda: len(cluster.snapshot()["queues"]) == 1, "only the destination remains")


@pytest.mark.slow
def test_blocked_shovel_holds_a_bounded_number_of_bytes(shovel: Shovel) -> None:
    shovel.source.declare()
    shovel.source.publish(range(12), size=3 << 20)
    shovel.define(dest_queue_args=FULL_AT_TWO)
    until(lambda: shovel.wait_for("blocked").unacked == 6, "the shovel has stopped reading")
    assert shovel.destination.take(12) == list(range(12))


def test_bad_uris_block_nothing(shovel: Shovel, cluster: Cluster) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(WAIT_TIMEOUT_S)
        connecting = create_shovel(cluster)
        connecting.define(dest_uri=uri_of(silent.getsockname()[1]) + "?connection_timeout=999000")
        with silent.accept()[0] as accepted:
            accepted.settimeout(WAIT_TIMEOUT_S)
            assert accepted.recv(8).startswith(b"AMQP")
            shovel.fill(1)
            shovel.define(src_uri=[uri_of(free_port()), uri_of(shovel.source.port)])
            assert shovel.destination.take(1) == [0]
            connecting.delete()
            assert accepted.recv(1) == b""


def test_errors_and_events_contain_no_password(shovel: Shovel, cluster: Cluster) -> None:
    events = collect_status_events(shovel)
    shovel.source.uri = f"amqp://unknown:hunter2@127.0.0.1:{shovel.source.port}"
    check = api.CheckLinkConnection(component="shovel", name="test", value=shovel.build_value())
    [error] = cluster.control.send(check)
    assert "ACCESS_REFUSED" in error
    shovel.define(reconnect_delay=0)
    row = shovel.wait_for("error", "ACCESS_REFUSED")
    headers = [properties.headers for _, properties, _ in events.receive(2)]
    assert headers[0]["status"] == "starting"
    assert "hunter2" not in f"{error} {row} {headers} {cluster.log_tails()}"


def define_as(shovel: Shovel, user: str) -> None:
    control = shovel.host.control
    value = shovel.build_value()
    login = control.send(api.Authenticate(user, "secret", "127.0.0.1", 1))
    required = api.RequiredLogin(user, login.fingerprint, login.tags, login.vhosts)
    control.send(api.SetParameter(component="shovel", name=shovel.name, value=value, required_login=required))


def test_only_an_administrators_shovel_keeps_the_user_id_of_others(shovel: Shovel, cluster: Cluster) -> None:
    cluster.control.send(api.SetUser("ben", "secret", tags=["administrator"]))
    cluster.control.send(api.SetPermissions(Permission(".*", ".*", ".*"), "ben", "/"))
    shovel.fill(0)
    define_as(shovel, "ben")
    shovel.source.publish([1], user_id="guest")
    assert shovel.destination.take(1) == [1]
    cluster.control.send(api.SetUser("ben", tags=["policymaker"]))
    shovel.source.publish([2], user_id="guest")
    shovel.wait_for("error", "user_id")


def test_shovel_has_only_the_access_of_its_owner(shovel: Shovel, cluster: Cluster) -> None:
    cluster.control.send(api.SetUser("anna", "secret", tags=["policymaker"]))
    cluster.control.send(api.SetPermissions(Permission("", ".*", ".*"), "anna", "/"))
    shovel.fill(1)
    define_as(shovel, "anna")
    assert shovel.destination.take(1) == [0]
    cluster.control.send(api.SetPermissions(Permission("", ".*", ""), "anna", "/"))
    shovel.wait_for("error", "refused for user 'anna'")
    shovel.source.uri = uri_of(shovel.source.port)
    define_as(shovel, "anna")
    shovel.wait_for("error", "loopback")


@pytest.mark.slow
def test_silent_broker_is_detected_by_heartbeats(shovel: Shovel) -> None:
    shovel.fill(100, 1000)
    proxy = shovel.throttle(shovel.destination)
    shovel.define(dest_uri=proxy.uri.replace("heartbeat=600", "heartbeat=1"))
    shovel.destination.take_all_of(100, 100)


def test_restored_shovel_reads_a_stream_from_the_start(shovel: Shovel) -> None:
    shovel.source.declare({"x-queue-type": "stream"})
    shovel.destination.declare()
    value = shovel.build_value()
    shovel.host.control.send(
        api.ImportParameter(component="shovel", name=shovel.name, value=value, is_restore=True)
    )
    shovel.wait_for("paused")
    shovel.source.publish(range(3))
    shovel.pause(False)
    assert shovel.destination.take(3) == [0, 1, 2]


def test_drain_moves_the_shovel(shovel: Shovel, cluster: Cluster) -> None:
    shovel.define()
    node = shovel.wait_for("running").node
    cluster.control.call("drain", {"node": node})
    until(lambda: shovel.wait_for("running").node != node, "the shovel has moved")
    cluster.control.call("undrain", {"node": node})


@pytest.mark.parametrize("fault", ["kill", "pause"])
def test_shovel_moves_after_a_failure_of_its_node(
    shovel: Shovel, cluster: Cluster, make_cluster: Callable[..., Cluster], fault: str
) -> None:
    shovel.destination = Queue(make_cluster(1).start().node("node1").amqp)
    shovel.fill(100, 1000)
    proxy = shovel.throttle(shovel.destination)
    shovel.define(src_delete_after="queue-length")
    proxy.wait_until_stalled()
    node = until(lambda: (row := shovel.status()) and row.node, "the shovel has a node")
    shovel.node = next(name for name in cluster.names if name != node)
    getattr(cluster, fault)(node)
    shovel.destination.take_all_of(100, PREFETCH)
    cluster.wait_for(lambda: not shovel.exists(), "the shovel has deleted itself")


@pytest.mark.slow
@pytest.mark.parametrize("end", ["source", "destination"])
def test_killed_end(shovel: Shovel, make_cluster: Callable[..., Cluster], end: str) -> None:
    remote = make_cluster(1).start()
    setattr(shovel, end, Queue(remote.node("node1").amqp))
    shovel.fill(100, 1000)
    proxy = shovel.throttle(getattr(shovel, end))
    shovel.define()
    proxy.wait_until_stalled()
    remote.kill("node1")
    shovel.wait_for("error", end)
    remote.restart("node1")
    shovel.wait_for("running")
    shovel.destination.take_all_of(100, PREFETCH)


@pytest.mark.slow
def test_rolling_restart(shovel: Shovel, cluster: Cluster) -> None:
    shovel.fill(0)
    shovel.define()
    for index, node in enumerate(cluster.names):
        shovel.source.publish(range(30 * index, 30 * index + 30))
        assert cluster.terminate(node) == 0
        cluster.restart(node)
    shovel.destination.take_all_of(90, PREFETCH)


@pytest.mark.slow
def test_standby_gets_no_offset_before_the_messages(make_cluster: Callable[..., Cluster]) -> None:
    primary = make_cluster(1).start()
    standby = make_cluster(1).start()
    follow(primary, standby)
    shovel = create_shovel(primary)
    shovel.source.declare({"x-queue-type": "stream"})
    shovel.destination.declare()
    shovel.source.publish(range(PREFETCH))
    wait_for_round(standby)
    standby.kill("node1")
    shovel.define(src_consumer_args={"x-stream-offset": "first"})
    shovel.destination.wait_for(PREFETCH)
    shovel.pause()
    standby.start_node("node1", {"MQ_DISK_FREE_LIMIT": str(1 << 60)})  # It copies only definitions.
    shovel.host = standby
    standby.wait_for(shovel.exists, "the standby has the shovel")
    primary.kill("node1")
    standby.kill("node1")
    standby.start_node("node1", {"MQ_DISK_FREE_LIMIT": "0"})
    standby.wait_for(shovel.exists, "the standby has restarted")
    standby.control.send(api.StandbyPromote(status(standby).epoch, force=True, skip_wait=True))
    standby.wait_for(lambda: status(standby).is_active, "the promotion")
    shovel.pause(False)
    shovel.destination.port = standby.node("node1").amqp
    shovel.destination.take_all_of(PREFETCH, PREFETCH)


@pytest.mark.slow
def test_standby_resumes_a_stream_after_a_switchover(make_cluster: Callable[..., Cluster]) -> None:
    primary = make_cluster(1).start()
    standby = make_cluster(1).start()
    follow(primary, standby)
    shovel = create_shovel(primary)
    shovel.source.declare({"x-queue-type": "stream"})
    shovel.destination.declare()
    shovel.source.publish(range(PREFETCH))
    shovel.define(src_consumer_args={"x-stream-offset": "first"})
    shovel.destination.wait_for(PREFETCH)
    until(lambda: (row := shovel.wait_for("running")).forwarded and not row.unacked, "the progress is saved")
    wait_for_round(standby)
    assert [row.state for row in standby.control.send(api.ListLinks())] == ["stopped"]
    start_switchover(primary)
    shovel.host = standby
    shovel.source.port = shovel.destination.port = standby.node("node1").amqp
    shovel.wait_for("running")
    shovel.source.publish([PREFETCH])
    assert shovel.destination.take(PREFETCH + 1) == list(range(PREFETCH + 1))


def test_forced_promotion_does_not_reuse_offsets(make_cluster: Callable[..., Cluster]) -> None:
    primary = make_cluster(1).start()
    standby = make_cluster(1).start()
    follow(primary, standby)
    stream = Queue(primary.node("node1").amqp)
    stream.declare({"x-queue-type": "stream"})
    stream.publish(range(2))
    wait_for_round(standby)
    primary.kill("node1")
    standby.control.send(api.StandbyPromote(status(standby).epoch))
    until(lambda: status(standby).role == "primary", "the standby is promoted")
    stream.port = standby.node("node1").amqp
    stream.publish(range(2, 9))
    with stream.channel() as channel:
        channel.basic_qos(prefetch_count=1)
        arguments = {"x-stream-offset": 5}  # The primary may have confirmed three more messages.
        assert next(channel.consume(stream.name, arguments=arguments))[2] == b"2"
