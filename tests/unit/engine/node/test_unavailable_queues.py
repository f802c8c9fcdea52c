"""A queue that exists but cannot be served never looks absent or empty, and only an operator can delete it."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from brokers.adapters.embedded.messages import EmbeddedMessages
from brokers.domain.errors import TemporarilyUnavailable
from brokers.embedded.engine.control.protocol import CONFLICT, NO_QUORUM, ControlError, to_builtins
from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.properties import BasicProperties
from tests.unit.engine.amqp.recording import publish
from tests.unit.engine.node.harness import AmqpClient, Broker, Run
from tests.unit.engine.node.test_forwarding import get_replica
from tests.unit.virtual_time import until

DECLARE = m.QueueDeclare("q", durable=True)


async def fill(broker: Broker) -> AmqpClient:
    client = await broker.connect()
    await client.call(DECLARE, m.QueueBind("q", "amq.fanout"))
    client.send(publish(1) * 3)
    await until(lambda: broker.messages("q") == 3)
    return client


def fence(broker: Broker, name: str = "q") -> None:
    broker.node.queues.leaders.fence(get_replica(broker, name).group, ValueError("a fault"))


def lose_leader(broker: Broker) -> None:
    replica = get_replica(broker, "q")
    broker.node.queues.leaders.stop(replica)


@pytest.mark.parametrize("make_unavailable", [fence, lose_leader])
def test_declarations_and_bindings_are_answered_from_the_metadata(
    run: Run, make_unavailable: Callable[[Broker], None]
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await fill(broker)
        make_unavailable(broker)
        for method in (DECLARE, m.QueueDeclare("q", passive=True)):
            client.send(method)
            assert (await client.expect(m.QueueDeclareOk)).message_count == 3
        await client.call(m.QueueBind("q", "amq.fanout"))
        client.send(m.QueueDeclare("q"))
        assert (await client.expect(m.ChannelClose)).reply_code == 406

    run(scenario)


@pytest.mark.parametrize("make_unavailable", [fence, lose_leader])
@pytest.mark.parametrize(
    "method",
    [
        m.BasicGet("q"),
        m.BasicConsume("q"),
        m.QueuePurge("q"),
        m.QueueDelete("q"),
        m.QueueDeclare("q", passive=True, arguments={"x-exact-count": True}),
    ],
)
def test_requests_that_need_the_leader_fail_without_a_404(
    run: Run, make_unavailable: Callable[[Broker], None], method: m.Method, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        client = await fill(broker)
        make_unavailable(broker)
        if make_unavailable is lose_leader:
            monkeypatch.setattr(broker.node.broker.requests, "_grace_s", 0)
        client.send(method)
        if make_unavailable is fence and isinstance(method, m.QueueDelete):
            assert (await client.expect(m.ChannelClose)).reply_code == 406
        else:
            assert (await client.expect(m.ConnectionClose)).reply_code == 541
        assert broker.messages("q") == 3

    run(scenario)


def test_only_status_reads_work_without_a_majority(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(broker: Broker) -> None:
        await fill(broker)
        with monkeypatch.context() as patch:
            patch.setattr("brokers.embedded.engine.core.lease.TopologyLease.is_current", lambda lease: False)
            for method in ("list_users", "list_bindings", "queue_at_leader", "queue", "transfer_leadership"):
                with pytest.raises(ControlError, match="cannot reach a majority") as raised:
                    await broker.call(method, name="unknown")
                assert raised.value.code == NO_QUORUM
            for method in ("snapshot", "overview", "list_connections", "queue"):
                await broker.call(method, name="q")

    run(scenario)


def test_a_new_ttl_policy_spares_the_backlog(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await fill(broker)
        await broker.call("set_policy", name="p", pattern="q", definition={"message-ttl": 0})
        client.send(DECLARE)
        assert (await client.expect(m.QueueDeclareOk)).message_count == 3

    run(scenario)


def test_an_operator_must_force_the_deletion_which_is_logged(
    run: Run, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(broker: Broker) -> None:
        await fill(broker)
        fence(broker)
        for method, code in (("purge_queue", NO_QUORUM), ("delete_queue", CONFLICT)):
            with pytest.raises(ControlError, match="is fenced") as raised:
                await broker.call(method, name="q")
            assert raised.value.code == code
        await broker.call("delete_queue", name="q", force=True)
        await until(lambda: "queue 'q' in vhost '/' was deleted with about 3 messages" in caplog.text)

    run(scenario)


def test_a_client_cannot_delete_a_fenced_delayed_exchange(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        client = await broker.connect()
        await client.call(m.ExchangeDeclare("x", "x-delayed-message", arguments={"x-delayed-type": "fanout"}))
        client.send(publish(1, exchange="x", properties=BasicProperties(headers={"x-delay": 60_000})))
        await until(lambda: broker.messages("x"))
        fence(broker, "x")
        client.send(m.ExchangeDelete("x"))
        assert "exchange 'x' in vhost '/' is fenced" in (await client.expect(m.ChannelClose)).reply_text

    run(scenario)


def test_a_fenced_queue_does_not_report_an_outdated_count_of_zero(run: Run) -> None:
    async def scenario(broker: Broker) -> None:
        await (await broker.connect()).call(DECLARE, DECLARE)
        assert (await broker.call("queue_at_leader", name="q"))["messages"] == 0
        await fill(broker)
        fence(broker)
        assert (await broker.call("queue", name="q"))["messages"] in (None, 3)

    run(scenario)


def test_the_console_can_plan_the_deletion_of_an_unavailable_delayed_exchange() -> None:
    adapter = Mock(_call=Mock(side_effect=TemporarilyUnavailable("no leader")))
    summary = EmbeddedMessages.delayed_summary(adapter, ("/", "x"))
    assert summary.messages is None
    assert summary.unreadable_reason == "no leader"


def test_only_deletions_that_discard_messages_are_logged(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)

    async def scenario(broker: Broker) -> None:
        await (await fill(broker)).call(m.QueuePurge("q"), m.QueueDelete("q"))
        assert "user 'guest' purged 3 messages from queue 'q'" in caplog.text
        assert "was deleted with" not in caplog.text
        await (await fill(broker)).call(m.QueueDelete("q"))
        await until(
            lambda: "queue 'q' in vhost '/' was deleted with 3 messages (reason: deleted)" in caplog.text
        )

    run(scenario)


def test_a_report_to_the_peers_has_no_fence_that_was_lifted(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(broker: Broker) -> None:
        await fill(broker)
        view = broker.node.view
        queues = broker.node.queues
        group = get_replica(broker, "q").group
        monkeypatch.setattr(view._reports, "send", send := Mock())
        queues.leaders.fence_for_damage(group, "a damaged record", is_replaceable=False)
        view.refresh()
        queues.leaders.lift_damage_fence(group)
        view._send_report([])
        assert send.call_args.args[0].node.fenced == {}

    run(scenario)


def test_a_restart_does_not_log_a_deletion_again(run: Run, caplog: pytest.LogCaptureFixture) -> None:
    async def delete(broker: Broker) -> None:
        await (await fill(broker)).call(m.QueueDelete("q"))
        await until(lambda: "q" not in broker.node.service.metadata.state.vhosts["/"].queues)

    run(delete)
    run(delete)
    assert [message for message in caplog.messages if "was deleted with" in message] == 2 * [
        "queue 'q' in vhost '/' was deleted with 3 messages (reason: deleted)"
    ]


@pytest.mark.parametrize("part", ["node", "queue"])
def test_statistics_that_cannot_be_decoded_do_not_close_the_peer_connection(
    run: Run, part: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(broker: Broker) -> None:
        await fill(broker)
        view = broker.node.view
        view.refresh()
        [queue] = view.snapshot().queues
        view._record_rows([queue])
        node_row = to_builtins(view.status().own_node) | {"id": 2, "name": "node2"}
        queue_row = queue.to_wire()
        (node_row if part == "node" else queue_row)["consumers"] = "many"
        report = {"node": node_row, "clients": {}, "is_watched": False, "queues": [queue_row]}
        for _ in range(2):
            broker.api.on_json(2, json.dumps({"statistics": report}).encode())
        assert (queue.group in view._reported) == (part == "node")
        with pytest.raises(ValueError, match="transfer"):
            broker.api.on_json(2, b'{"transfer": "soon"}')

    run(scenario)
    [message] = [message for message in caplog.messages if "cannot be decoded" in message]
    assert "consumers" in message
