"""A message that waits for its TTL is released by the cluster that accepted it, and then forwarded."""

from __future__ import annotations

from typing import Any, Final

import pika
import pytest

from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.features.moves.operations.move import MoveQueue, MoveVHost
from brokers.features.moves.operations.to_quorum import ConvertToQuorum
from brokers.framework.operations import runner
from tests.operations import run_to_success
from tests.peers.test_migration import Site, connect, site
from tests.peers.test_move_queue import Endpoint, endpoints
from tests.timeouts import until

__all__ = ["endpoints", "site"]

TO_MAIL: Final = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "mail"}
DELAY_QUEUES: Final = ("chain", "expiring", "own-ttl", "own-ttl-quorum", "policy")


def schedule(cluster: Cluster, port: int, delay_ms: int, vhost: str = "/") -> None:
    """Publish one message to each of ``DELAY_QUEUES``."""
    definition = {"message-ttl": delay_ms, "dead-letter-exchange": "", "dead-letter-routing-key": "mail"}
    cluster.administration().set_policy(PolicyRow("delay", "^policy$", "queues", 1, definition, vhost=vhost))
    queues: dict[str, dict[str, Any]] = {
        "mail": {},
        "policy": {},
        "last": TO_MAIL | {"x-message-ttl": 5000},
        "chain": TO_MAIL | {"x-message-ttl": delay_ms, "x-dead-letter-routing-key": "last"},
        "expiring": TO_MAIL | {"x-message-ttl": delay_ms, "x-expires": delay_ms + 10_000},
        "own-ttl": TO_MAIL,
        "own-ttl-quorum": TO_MAIL | {"x-queue-type": "quorum"},
    }
    with connect(port, vhost) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        for name, arguments in queues.items():
            channel.queue_declare(name, durable=True, arguments=arguments)
        for name in DELAY_QUEUES:
            expiration = str(delay_ms) if name.startswith("own") else None
            channel.basic_publish("", name, name.encode(), pika.BasicProperties(expiration=expiration))
        channel.basic_get("expiring")  # An operator's peek.


def test_a_migration_and_its_rollback_wait(site: Site) -> None:
    with connect(site.old_port) as connection:
        channel = connection.channel()
        for name, arguments in {"idle": TO_MAIL, "brief": {"x-expires": 40_000}}.items():
            channel.queue_declare(name, durable=True, arguments=arguments)
            channel.basic_publish("", name, b"job")
    schedule(site.old, site.old_port, 60_000)
    site.adopt()
    assert site.take(site.new_port, "brief") == site.take(site.new_port, "idle") == [("", b"job")]
    assert len(site.take(site.new_port, "mail")) == len(DELAY_QUEUES)
    assert not site.new.queue("/", "own-ttl").counts["published"]
    schedule(site.new, site.new_port, 60_000)
    site.adopt("--roll-back")
    assert len(site.take(site.old_port, "mail")) == 2 * len(DELAY_QUEUES)
    assert len(site.take(site.old_port, "brief")) == len(site.take(site.old_port, "idle")) == 1


def test_the_operator_can_end_the_wait(site: Site) -> None:
    schedule(site.old, site.old_port, 86_400_000)
    site.adopt(until_output="end unknown").kill()
    site.adopt("--accept-risk", "delay")
    assert {site.new.queue("/", name).messages for name in DELAY_QUEUES} == {1}


@pytest.mark.parametrize("kind", [MoveQueue(), MoveVHost()], ids=lambda kind: kind.name)
def test_a_move_waits_or_refuses(endpoints: tuple[Endpoint, Endpoint], kind: MoveQueue | MoveVHost) -> None:
    (embedded, rabbit), vhost = endpoints, f"delays-{kind.name}"
    source, target = rabbit.row.adapter(), embedded.row.adapter()
    for cluster in (source, target):
        cluster.administration().set_vhost(vhost)
        cluster.administration().set_permission(PermissionRow(".*", ".*", ".*", user="guest", vhost=vhost))
    schedule(source, rabbit.port, 30_000, vhost)
    until(lambda: source.queue(vhost, "policy").messages, "the statistics are available")
    params = {"vhost": vhost, "to_cluster": "local", "accept_risks": ["alteration", "reordering"]}
    for name in ("own-ttl", "policy"):
        move, conversion = MoveQueue(), ConvertToQuorum()
        assert "would be late" in move.plan(rabbit.row, source, move.load(params | {"name": name})).refusal
        selection = conversion.load({"queues": [[vhost, name]]})
        assert "would be late" in conversion.plan(rabbit.row, source, selection).refusal
    params |= {"name": "mail"} if isinstance(kind, MoveQueue) else {}
    run_to_success(runner.plan_and_confirm(kind, rabbit.row, params))
    assert target.queue(vhost, "mail").messages == len(DELAY_QUEUES)
    for cluster in (source, target):
        cluster.administration().delete_vhost(vhost)
