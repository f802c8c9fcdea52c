"""Fetches connections, channels and consumers, and converts them to the objects of RabbitMQ's management API."""

from __future__ import annotations

from typing import Any

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import unavailable
from brokers.embedded.engine.control.rows import Row
from brokers.embedded.http_api.field_tables import table_from_control
from brokers.embedded.http_api.gateway import Gateway
from brokers.embedded.http_api.statistics import with_deliver, with_rates


def fetch_clients(
    cluster: Gateway, command: api.ListClientDetails, *, needs_all_nodes: bool = True
) -> list[Row]:
    """Fetch all pages of the connections, channels or consumers that match the filters of ``command``.

    A node that does not respond is an error. Without ``needs_all_nodes``, its clients are left out.
    """
    rows: list[Row] = []
    while True:
        batch = cluster.call(command)
        if needs_all_nodes and batch["silent"]:
            raise unavailable(f"{', '.join(batch['silent'])} did not list its {command.kind}; try again")
        rows += batch["rows"]
        if not batch["next"]:
            return rows
        command.after = batch["next"]


def _parse_client_and_node_addresses(row: Row) -> list[tuple[str, int]]:
    """Return the host and port of the client, and those of the node."""
    if " -> " not in row["address"]:  # The local end of a shovel or federation link has no socket.
        return [("unknown", 0)] * 2
    parts = (endpoint.rpartition(":") for endpoint in row["address"].split(" -> "))
    return [(host, int(port)) for host, _, port in parts]


def connection_name(row: Row) -> str:
    if " -> " not in row["address"]:
        return str(row["address"])
    return " -> ".join(
        f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        for host, port in _parse_client_and_node_addresses(row)
    )


def address_of(name: str) -> str:
    """Convert a RabbitMQ connection name to the control API's ``address`` by removing its IPv6 brackets."""
    return name.replace("[", "").replace("]", "")


def connection_details(row: Row) -> dict[str, Any]:
    """Return RabbitMQ's ``connection_details`` object: the connection name, peer host and peer port."""
    host, port = _parse_client_and_node_addresses(row)[0]
    return {"name": connection_name(row), "peer_host": host, "peer_port": port}


def connection_document(row: Row) -> dict[str, Any]:
    host, port = _parse_client_and_node_addresses(row)[1]
    tls_version, cipher = row["tls_session"] or (None, None)
    return {
        **connection_details(row),
        **_owner(row),
        "host": host,
        "port": port,
        "type": "network",
        "protocol": row["protocol"],
        "state": row["state"],
        "auth_mechanism": row["mechanism"],
        "ssl": row["tls"],
        "ssl_protocol": tls_version and tls_version.lower(),
        "ssl_cipher": cipher,
        # Nodes do not report these TLS details. RabbitMQ also uses null for a detail that it does not know.
        **dict.fromkeys(
            ("ssl_hash", "ssl_key_exchange", "peer_cert_subject", "peer_cert_issuer", "peer_cert_validity")
        ),
        "timeout": row["heartbeat"],
        "frame_max": row["frame_max"],
        "channel_max": row["channel_max"],
        "channels": row["channels"],
        "connected_at": round(row["connected_at"] * 1000),
        "client_properties": table_from_control(row["client_properties"]),
        **({"user_provided_name": row["name"]} if row["name"] else {}),
        "send_pend": row["unsent_bytes"],
        **with_rates(
            {
                "recv_oct": (row["received_bytes"], row["receive_rate"]),
                "send_oct": (row["sent_bytes"], row["send_rate"]),
            }
        ),
    }


def channel_document(row: Row) -> dict[str, Any]:
    connection = connection_details(row)
    document = {
        **_owner(row),
        "name": f"{connection['name']} ({row['number']})",
        "number": row["number"],
        "connection_details": connection,
        "state": "running",
        "confirm": row["confirms"],
        "transactional": row["transactional"],
        "prefetch_count": row["prefetch"],
        "global_prefetch_count": row["shared_prefetch"],
        "consumer_count": row["consumers"],
        "messages_unacknowledged": row["unacked"],
        "messages_unconfirmed": row["unconfirmed"],
        "messages_uncommitted": row["uncommitted_messages"],
        "acks_uncommitted": row["uncommitted_acks"],
    }
    if row["published"] or row["delivered"]:
        counters = {
            "publish": (row["published"], row["publish_rate"]),
            "deliver_get": (row["delivered"], row["deliver_rate"]),
            "ack": (row["acked"], row["ack_rate"]),
        }
        document["message_stats"] = with_deliver(with_rates(counters))
    return document


def consumer_document(row: Row) -> dict[str, Any]:
    connection = connection_details(row)
    return {
        "consumer_tag": row["tag"],
        "queue": {"name": row["queue"], "vhost": row["vhost"]},
        "channel_details": connection
        | {
            "name": f"{connection['name']} ({row['channel']})",
            "connection_name": connection["name"],
            "number": row["channel"],
            "node": row["node"],
            "user": row["user"],
        },
        "ack_required": not row["no_ack"],
        "exclusive": row["exclusive"],
        "active": row["activity"] != "waiting",
        "activity_status": row["activity"],
        "prefetch_count": row["prefetch"],
        "consumer_timeout": row["timeout_ms"] or 0,
        "arguments": table_from_control(row["arguments"]),
    }


def _owner(row: Row) -> dict[str, str]:
    return {
        "node": row["node"],
        "vhost": row["vhost"],
        "user": row["user"],
        "user_who_performed_action": row["user"],
    }
