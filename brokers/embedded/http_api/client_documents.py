"""Fetches connections, channels and consumers, and converts them to the objects of RabbitMQ's management API."""

from __future__ import annotations

from brokers.embedded.engine.control.protocol import unavailable
from brokers.embedded.engine.control.rows import (
    ChannelDetails,
    ClientDetails,
    ConnectionDetails,
    ConsumerDetails,
)
from brokers.embedded.http_api.field_tables import table_from_control
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.projection import (
    Document,
    channel_fields,
    connection_details,
    connection_fields,
    connection_name,
    consumer_fields,
    list_client_details,
)
from brokers.embedded.http_api.statistics import with_deliver, with_rates


def fetch_clients[Details: ClientDetails](
    cluster: Gateway, kind: type[Details], *, needs_all_nodes: bool = True, **filters: str
) -> list[Details]:
    """Fetch the connections, channels or consumers that match ``filters``. See ``api.ListClientDetails``.

    A node that does not respond is an error. Without ``needs_all_nodes``, its clients are left out.
    """
    return list_client_details(
        cluster.call, kind, silence_error=unavailable if needs_all_nodes else None, **filters
    )


def connection_document(connection: ConnectionDetails) -> Document:
    return {
        **connection_fields(connection),
        "type": "network",
        "client_properties": table_from_control(connection.client_properties),
        **({"user_provided_name": connection.name} if connection.name else {}),
        **with_rates(
            {
                "recv_oct": (connection.received_bytes, connection.receive_rate),
                "send_oct": (connection.sent_bytes, connection.send_rate),
            }
        ),
    }


def channel_document(channel: ChannelDetails) -> Document:
    document = channel_fields(channel) | {"connection_details": connection_details(channel)}
    if channel.published or channel.delivered:
        counters = {
            "publish": (channel.published, channel.publish_rate),
            "deliver_get": (channel.delivered, channel.deliver_rate),
            "ack": (channel.acked, channel.ack_rate),
        }
        document["message_stats"] = with_deliver(with_rates(counters))
    return document


def consumer_document(consumer: ConsumerDetails) -> Document:
    name = connection_name(consumer)
    return {
        **consumer_fields(consumer),
        "queue": {"name": consumer.queue, "vhost": consumer.vhost},
        "channel_details": {
            **connection_details(consumer),
            "name": f"{name} ({consumer.channel})",
            "connection_name": name,
            "number": consumer.channel,
            "node": consumer.node,
            "user": consumer.user,
        },
        "arguments": table_from_control(consumer.arguments),
    }
