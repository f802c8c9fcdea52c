"""Shovels and federation links change sides under traffic, without losing a message or a definition."""

from __future__ import annotations

import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path

import pika
import pytest

from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.shovels import LinkKey
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.domain.definition_items import definitions_of
from brokers.features.migration import links
from brokers.features.migration.definitions import absent_items
from brokers.framework.operations.risks import risks_of
from tests.bench.rabbitmq import RabbitCluster
from tests.cluster.harness import Cluster as EmbeddedNodes
from tests.timeouts import until

pytestmark = pytest.mark.slow

QUEUES = ("orders", "events", "audit")
NUMBERS = count()


def connect(port: int, vhost: str) -> pika.BlockingConnection:
    return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, vhost))


@contextmanager
def partner_traffic(port: int, vhost: str, confirmed: set[int]) -> Iterator[None]:
    """Publish numbered messages to the source of each link, and add the numbers to ``confirmed``."""
    should_stop = threading.Event()

    def publish() -> None:
        with connect(port, vhost) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            for number in NUMBERS:
                # RabbitMQ rejects a publish that reaches a link's queue while that queue is deleted.
                with suppress(pika.exceptions.NackError):
                    for exchange, key in (("", "orders"), ("events", "k"), ("amq.fanout", "")):
                        channel.basic_publish(exchange, key, b"%d" % number)
                    confirmed.add(number)
                if should_stop.wait(0.02):
                    return

    thread = threading.Thread(target=publish)
    thread.start()
    try:
        yield
    finally:
        should_stop.set()
        thread.join()


def test_links_change_sides_and_return(
    rabbit: RabbitCluster, cluster: Cluster, nodes: EmbeddedNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(links, "UNKNOWN_BACKLOG_PERIOD_S", 3.0)
    embedded = EmbeddedCluster(Path(nodes.config.home))
    port = rabbit.ports[0]
    live, partner = (f"{name}-{uuid.uuid4().hex[:6]}" for name in ("live", "partner"))
    for vhost in (live, partner):
        cluster.administration().set_vhost(vhost)
        cluster.administration().set_permission(PermissionRow(".*", ".*", ".*", user="guest", vhost=vhost))
        with connect(port, vhost) as connection:
            channel = connection.channel()
            channel.exchange_declare("events", "topic", durable=True)
            for queue in QUEUES if vhost == live else ["orders"]:
                channel.queue_declare(queue, durable=True)
    with connect(port, live) as connection:
        connection.channel().queue_bind("events", "events", "#")
    uri = f"amqp://guest:guest@127.0.0.1:{port}/{partner}"
    local = f"amqp:///{live}"
    definitions: dict[LinkKey, dict[str, object]] = {
        LinkKey("shovel", live, "takes"): {
            **{"src-uri": [uri], "src-queue": "orders", "dest-uri": local, "dest-queue": "orders"},
            "reconnect-delay": 1,
        },
        LinkKey("shovel", live, "copies"): {
            **{"src-uri": f"{uri}?heartbeat=9", "src-exchange": "amq.fanout", "src-exchange-key": ""},
            **{"dest-uri": local, "dest-queue": "audit"},
        },
        LinkKey("federation-upstream", live, "partner"): {"uri": uri},
    }
    for key, value in definitions.items():
        cluster.shovels().put(key, value)
    original = {key: cluster.shovels().find(key) for key in definitions}
    policy = PolicyRow("federate", "^events$", "exchanges", 0, {"federation-upstream": "partner"}, vhost=live)
    cluster.administration().set_policy(policy)

    def states(side: Cluster) -> list[str]:
        health = side.health()
        return [link.state for link in (health.links if health else ()) if link.vhost == live]

    def partner_queues() -> list[str]:
        return sorted(queue.name for queue in cluster.snapshot().queues if queue.vhost == partner)

    until(lambda: states(cluster) == ["running"] * 3, "the links run on RabbitMQ")
    embedded.content().import_definitions(definitions_of(absent_items(cluster, embedded.content(), [live])))
    assert links.linked_vhosts(cluster, live) == [live]
    assert "may refer to RabbitMQ itself" in " ".join(links.link_warnings(cluster, [live]))
    confirmed: set[int] = set()
    received: dict[str, set[int]] = {queue: set() for queue in QUEUES}

    def has_everything_arrived() -> bool:
        for side_port in (port, nodes.config.nodes[0].amqp):
            with connect(side_port, live) as connection:
                channel = connection.channel()
                for queue in QUEUES:
                    while body := channel.basic_get(queue, auto_ack=True)[2]:
                        received[queue].add(int(body))
        return all(numbers >= confirmed for numbers in received.values())

    def transfer(*, to_rabbitmq: bool) -> None:
        new, old = (cluster, embedded) if to_rabbitmq else (embedded, cluster)
        assert len(list(links.describe_link_problems(old, new, [live], to_rabbitmq=to_rabbitmq))) == 3
        *approvals, risk = risks_of(links.link_risks(old, new, [live], to_rabbitmq=to_rabbitmq))
        assert [approval.type for approval in approvals] == ([] if to_rabbitmq else ["access"] * 3)
        start = partial(links.transfer_links, old, new, [live], to_rabbitmq=to_rabbitmq, is_approved=bool)
        assert {key.name for key in definitions if key.name in risk.text} == {"copies", "partner"}
        with partner_traffic(port, partner, confirmed):
            next(start())  # It is interrupted.
            steps = start()
            until(lambda: next(steps, None) is None, "the transfer ends")
        until(has_everything_arrived, "all confirmed messages arrive")
        assert states(new) == ["running"] * 3
        until(lambda: set(states(old)) <= {"paused"}, "the old links are paused")
        assert not list(links.describe_link_problems(old, new, [live], to_rabbitmq=to_rabbitmq))
        until(lambda: len(partner_queues()) == 3, "each link has one queue at the partner")

    transfer(to_rabbitmq=False)
    assert all(cluster.shovels().is_paused(key) for key in definitions)
    transfer(to_rabbitmq=True)
    assert {key: cluster.shovels().find(key) for key in definitions} == original
    transfer(to_rabbitmq=False)
    for side, vhost in ((embedded, live), (cluster, live), (cluster, partner)):
        side.administration().delete_vhost(vhost)
