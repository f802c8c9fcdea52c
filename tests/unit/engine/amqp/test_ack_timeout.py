"""A delivery that stays unacked too long closes its channel, like RabbitMQ's consumer timeout."""

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.amqp.channel import Channel
from brokers.embedded.engine.core.amqp.errors import AmqpError
from tests.unit.engine.amqp.recording import AmqpDriver, delivery, open_client


def client_with_unacked(count: int) -> tuple[AmqpDriver, Channel]:
    client = open_client()
    client.exchange(m.BasicConsume("q", "t"))
    (consumer,) = client.broker.consumers
    consumer.deliver([delivery(position) for position in range(count)])
    return client, consumer.channel


def check_timeout(
    channel: Channel, now: float, limit: int | None = 1000, grace_ms: int = 0
) -> AmqpError | None:
    return channel.ack_timeout.check(channel, now, lambda consumer: limit, grace_ms)


def test_overdue_delivery_returns_error_with_the_timeout_value() -> None:
    _, channel = client_with_unacked(1)
    assert check_timeout(channel, 10.0) is None
    assert check_timeout(channel, 10.9) is None
    error = check_timeout(channel, 11.0)
    assert error is not None
    assert error.code == 406
    assert error.scope == "channel"
    assert error.text.startswith("PRECONDITION_FAILED - delivery acknowledgement on channel 1 timed out.")
    assert "1000 ms" in error.text


def test_the_grace_period_delays_the_error_but_is_not_part_of_its_text() -> None:
    _, channel = client_with_unacked(1)
    assert check_timeout(channel, 0.0, grace_ms=60_000) is None
    assert check_timeout(channel, 60.9, grace_ms=60_000) is None
    assert "used: 1000 ms" in str(check_timeout(channel, 61.0, grace_ms=60_000))


def test_timer_restarts_only_when_oldest_delivery_is_settled() -> None:
    client, channel = client_with_unacked(3)
    check_timeout(channel, 0.0)
    client.exchange(m.BasicAck(3))
    assert check_timeout(channel, 0.9) is None
    assert check_timeout(channel, 1.0) is not None
    client.exchange(m.BasicAck(1))
    assert check_timeout(channel, 1.1) is None
    assert check_timeout(channel, 2.0) is None
    assert check_timeout(channel, 2.1) is not None


def test_channel_without_unacked_deliveries_never_times_out() -> None:
    client, channel = client_with_unacked(1)
    check_timeout(channel, 0.0)
    client.exchange(m.BasicAck(1))
    assert check_timeout(channel, 1.0) is None
    assert check_timeout(channel, 1e9) is None


def test_deliveries_never_time_out_when_timeout_is_disabled() -> None:
    _, channel = client_with_unacked(1)
    check_timeout(channel, 0.0, None)
    assert check_timeout(channel, 1e9, None) is None
