"""A message that waits for its TTL is released by the cluster that accepted it, and then forwarded."""

from __future__ import annotations

from typing import Any, Final

import pika
import pytest
from pika.adapters.blocking_connection import BlockingChannel

from brokers.adapters.interfaces.administration import PermissionRow
from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.topology import PolicyRow
from brokers.features.moves.operations.move import MoveQueue, MoveVHost
from brokers.features.moves.operations.to_quorum import ConvertToQuorum
from brokers.framework.operations import runner
from brokers.framework.operations.base import PreconditionFailed
from tests.operations import run_to_success
from tests.peers.test_migration import Application, Site, connect, site
from tests.peers.test_move_queue import Endpoint, endpoints
from tests.plans import refusal_of
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

__all__ = ["endpoints", "site"]

TO_MAIL: Final = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "mail"}
EXPIRING_QUORUM: Final = {"x-queue-type": "quorum", "x-expires": 600_000}
BRIEF: Final = {"x-expires": 15_000}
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
            channel.basic_publish("", name, b"canceled")
            channel.basic_ack(channel.basic_get(name)[0].delivery_tag)
            expiration = str(delay_ms) if name.startswith("own") else None
            channel.basic_publish("", name, name.encode(), pika.BasicProperties(expiration=expiration))
        channel.basic_get("expiring")  # An operator's peek.


def renew_until_the_command_runs(site: Site, port: int) -> None:
    """Use the queue "brief" until the command's first output. On a busy machine, its process starts too slowly."""
    size = site._log.stat().st_size

    def renew(channel: BlockingChannel) -> None:
        if site._log.stat().st_size > size:
            application.port = 0
        else:
            channel.queue_declare("brief", durable=True, arguments=BRIEF)

    application = site._keep(Application(port, renew))


def test_a_migration_and_its_rollback_wait(site: Site) -> None:
    with connect(site.old_port) as connection:
        channel = connection.channel()
        for name, arguments in {"idle": TO_MAIL, "brief": BRIEF}.items():
            channel.queue_declare(name, durable=True, arguments=arguments)
            channel.basic_publish("", name, b"job")
    renew_until_the_command_runs(site, site.old_port)
    schedule(site.old, site.old_port, 60_000)
    site.adopt("--accept-risk", "loss")  # "brief" can expire if the command is interrupted.
    renew_until_the_command_runs(site, site.new_port)
    assert site.take(site.new_port, "brief") == site.take(site.new_port, "idle") == [("", b"job")]
    assert len(site.take(site.new_port, "mail")) == len(DELAY_QUEUES)
    assert not site.new.queue("/", "own-ttl").counts["published"]
    schedule(site.new, site.new_port, 60_000)
    site.adopt("--roll-back", "--accept-risk", "loss")
    assert len(site.take(site.old_port, "mail")) == 2 * len(DELAY_QUEUES)
    assert len(site.take(site.old_port, "brief")) == len(site.take(site.old_port, "idle")) == 1


def test_the_operator_can_end_the_wait(site: Site) -> None:
    schedule(site.old, site.old_port, 86_400_000)
    site.adopt(until_output="end unknown").kill()
    site.adopt("--accept-risk", "delay")
    assert {site.new.queue("/", name).messages for name in DELAY_QUEUES} == {1}


@pytest.mark.parametrize("kind", [MoveQueue(), MoveVHost()], ids=lambda kind: kind.name)
def test_a_move_waits_or_refuses(endpoints: tuple[Endpoint, Endpoint], kind: MoveQueue | MoveVHost) -> None:
    embedded, rabbit = endpoints
    vhost = f"delays-{kind.name}"
    source = rabbit.row.adapter()
    target = embedded.row.adapter()
    for cluster in (source, target):
        cluster.administration().set_vhost(vhost)
        cluster.administration().set_permission(PermissionRow(".*", ".*", ".*", user="guest", vhost=vhost))
    schedule(source, rabbit.port, 30_000, vhost)
    until(lambda: source.queue(vhost, "policy").messages, "the statistics are available")
    params = {"vhost": vhost, "to_cluster": "local", "accept_risks": ["alteration", "reordering"]}
    for name in ("own-ttl", "policy"):
        move = MoveQueue()
        conversion = ConvertToQuorum()
        assert "would be late" in refusal_of(
            move.plan(rabbit.row, source, move.load(params | {"name": name}))
        )
        selection = conversion.load({"queues": [[vhost, name]]})
        assert "would be late" in refusal_of(conversion.plan(rabbit.row, source, selection))
    selection = conversion.load({"queues": [[vhost, "mail"]]})
    assert "policy dead-letters directly" in refusal_of(conversion.plan(rabbit.row, source, selection))
    params |= {"name": "mail"} if isinstance(kind, MoveQueue) else {}
    run_to_success(runner.plan_and_confirm(kind, rabbit.row, params))
    assert target.queue(vhost, "mail").messages == len(DELAY_QUEUES)
    for cluster in (source, target):
        cluster.administration().delete_vhost(vhost)


def test_a_rollback_fills_no_quorum_queue_that_would_expire(site: Site) -> None:
    """vyuldashev/laravel-queue-rabbitmq#627."""
    site.adopt()
    site.new.administration().set_vhost("/", tags=("unlimited-nacks",))
    with connect(site.new_port) as connection:
        channel = connection.channel()
        channel.confirm_delivery()
        channel.queue_declare("brief", durable=True, arguments=EXPIRING_QUORUM)
        channel.basic_publish("", "brief", b"job")
    assert site.adopt("--roll-back", until_output="A nack counts", may_fail=True).wait(WAIT_TIMEOUT_S)
    process = site.adopt("--roll-back", "--accept-risk", "loss", until_output="would expire")
    assert site.new.queue("/", "brief").messages == 1
    site.consumer("brief")
    until(lambda: site.received[b"job"] and process.poll() == 0, "the rollback delivers the job and ends")


def test_a_move_refuses_a_quorum_queue_that_would_expire(endpoints: tuple[Endpoint, Endpoint]) -> None:
    row = endpoints[0].row
    move = MoveQueue()
    row.adapter().topology().declare_queue("/", "brief", arguments=EXPIRING_QUORUM)
    params = move.load({"vhost": "/", "name": "brief", "to_cluster": "shop"})
    assert "without consumers" in refusal_of(move.plan(row, row.adapter(), params))
    row.adapter().topology().delete_queue(("/", "brief"))


def test_the_conversion_of_a_dead_letter_queue(endpoints: tuple[Endpoint, Endpoint]) -> None:
    """A delivery limit of 0 is refused. A work queue is no delay queue, although its consumer is locked out."""
    rabbit = endpoints[1]
    vhost = "dead-letters"
    administration = rabbit.row.adapter().administration()
    params = {"queues": [[vhost, "mail"]]}
    administration.set_vhost(vhost)
    with connect(rabbit.port, vhost) as connection:
        channel = connection.channel()
        channel.queue_declare("mail", durable=True)
        channel.queue_declare("work", durable=True, arguments=TO_MAIL)
        channel.basic_publish("", "work", b"job")
    administration.set_policy(PolicyRow("once", "^mail$", "queues", 1, {"delivery-limit": 0}, vhost=vhost))
    with pytest.raises(PreconditionFailed, match="delivery limit of 0"):
        runner.plan_and_confirm(ConvertToQuorum(), rabbit.row, params)
    administration.delete_policy(vhost, "once")
    worker = Application(rabbit.port, setup=lambda channel: channel.basic_consume("work", print), vhost=vhost)
    try:
        until(lambda: rabbit.row.adapter().queue(vhost, "work").unacked, "the worker has the job")
        run_to_success(runner.plan_and_confirm(ConvertToQuorum(), rabbit.row, params))
    finally:
        worker.stop()
        administration.delete_vhost(vhost)
