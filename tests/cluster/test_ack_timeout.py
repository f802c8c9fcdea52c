"""A consumer that never acknowledges a message loses its channel, and the message is redelivered."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from pika.exceptions import ChannelClosedByBroker

from tests.cluster.clients import channel_on, get
from tests.cluster.harness import Cluster


def test_node_consumer_timeout_applies_unless_the_queue_overrides_it(
    make_cluster: Callable[..., Cluster],
) -> None:
    cluster = make_cluster(
        nodes=1, env={"MQ_CONSUMER_TIMEOUT": "1000", "MQ_CONSUMER_TIMEOUT_GRACE": "0"}
    ).start()
    with channel_on(cluster, cluster.names[0]) as channel:
        for queue, arguments in (("patient", {"x-consumer-timeout": 600_000}), ("work", {})):
            channel.queue_declare(queue, durable=True, arguments=arguments)
            channel.basic_publish("", queue, b"held")
        long_timeout_channel = channel.connection.channel()
        assert long_timeout_channel.basic_get("patient")[2] == b"held"
        holder = channel.connection.channel()
        holder.basic_consume("work", lambda *delivery: None)
        with pytest.raises(ChannelClosedByBroker, match=r"timed out. Timeout value used: 1000 ms"):
            holder.start_consuming()
        method, _, body = get(channel, "work")
        assert method.redelivered is True
        assert body == b"held"
        long_timeout_channel.basic_ack(1)
        assert channel.queue_declare("patient", passive=True).method.message_count == 0
        assert long_timeout_channel.is_open
