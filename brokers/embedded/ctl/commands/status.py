"""Reports on a node and on the cluster. Sections that describe the Erlang runtime are omitted."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from brokers.embedded.ctl.commands.health import (
    alarm_lines,
    alarms_of,
    report_wait_for_peers,
)
from brokers.embedded.ctl.errors import invalid_arguments
from brokers.embedded.ctl.invocation import Invocation
from brokers.embedded.ctl.listeners import read_listeners
from brokers.embedded.ctl.output import Message, to_json
from brokers.embedded.ctl.registry import commands
from brokers.embedded.engine import PRODUCT_NAME, RABBITMQ_VERSION, __version__
from brokers.embedded.engine.control import api, protocol
from brokers.embedded.engine.control.rows import Node
from brokers.embedded.engine.plugins import active_plugins
from brokers.embedded.http_api.rabbitmq_terms import MEMORY_CATEGORIES

_UNIT_BYTES: Final = {
    "bytes": 1,
    **dict.fromkeys(("kb", "kilobytes"), 10**3),
    **dict.fromkeys(("mb", "megabytes"), 10**6),
    **dict.fromkeys(("gb", "gigabytes"), 10**9),
    **dict.fromkeys(("tb", "terabytes"), 10**12),
}


def _format_sections(sections: Mapping[str, Sequence[str]]) -> str:
    return "\n\n".join(f"{title}\n\n" + "\n".join(lines or ["(none)"]) for title, lines in sections.items())


def _size_formatter(cli: Invocation) -> Callable[[int | None], str]:
    """Return a function that formats a number of bytes in the unit that ``--unit`` selects."""
    unit = cli.options.get("unit", "gb").lower()
    if unit not in _UNIT_BYTES:
        raise invalid_arguments(f"unit '{unit}' is not supported. Please use one of: bytes, mb, gb")

    def size(count: int | None) -> str:
        if count is None:
            return "unknown"
        return f"{count if unit == 'bytes' else round(count / _UNIT_BYTES[unit], 4)} {unit}"

    return size


def _describe_product(product_version: str | None) -> str:
    return f"{PRODUCT_NAME} {product_version}, compatible with RabbitMQ {RABBITMQ_VERSION}"


def _name_product(cli: Invocation, product_version: str) -> None:
    """Print the real product to standard error, because scripts parse standard output as RabbitMQ's version."""
    if not cli.is_quiet:
        print(f"This is {_describe_product(product_version)}.", file=sys.stderr)


@commands.add("version")
def version(cli: Invocation) -> Message:
    """Print the RabbitMQ version that these tools match."""
    _name_product(cli, __version__)
    return Message(RABBITMQ_VERSION)


@commands.add("server_version")
def server_version(cli: Invocation) -> Message:
    """Print the RabbitMQ version that the node announces."""
    cli.announce(f"Asking node {cli.node_name} for its RabbitMQ version...")
    _name_product(cli, cli.call(api.Ping()).version)
    return Message(RABBITMQ_VERSION, {"result": "ok", "value": RABBITMQ_VERSION})


def _count_objects(cli: Invocation, node: Node) -> tuple[int | None, int | None]:
    """Return the numbers of queues and virtual hosts, which are unknown without a majority."""
    if node.state == "starting" or node.isolated:
        return None, None  # A liveness probe must not wait for the majority.
    try:
        vhosts = cli.call(api.ListVhosts())
    except protocol.ControlError as error:
        if error.code != protocol.NO_QUORUM:
            raise
        return None, None
    return sum(vhost.queues for vhost in vhosts), len(vhosts)


@commands.add("status", "[--unit <unit>]")
def status(cli: Invocation) -> Message:
    """Show the node's version, alarms, resource usage and listeners."""
    if waiting := report_wait_for_peers(cli):
        return waiting
    size = _size_formatter(cli)
    cli.announce(f"Status of node {cli.node_name} ...")
    node = cli.cluster_status().own_node
    listeners = read_listeners(cli)
    is_drained = node.state == "draining"
    queue_count, vhost_count = _count_objects(cli, node)
    plugins = active_plugins(listener.protocol for listener in listeners)
    watermark = size(node.memory_limit)
    data_directory = str(cli.config.data_dir(node.name))
    sections = {
        "Runtime": [
            f"OS PID: {node.pid}",
            "OS: Linux",
            f"Uptime (seconds): {node.uptime}",
            f"Is under maintenance?: {to_json(is_drained)}",
            f"Product name: {PRODUCT_NAME}",
            f"Product version: {node.version}",
            f"RabbitMQ version: {RABBITMQ_VERSION}",
            f"Node name: {cli.node_name}",
        ],
        "Plugins": ["Enabled plugins:\n", *(f" * {plugin}" for plugin in plugins)],
        "Data directory": [f"Node data directory: {data_directory}"],
        "Alarms": alarm_lines(cli, [node]),
        "Memory": [
            f"Total memory used: {size(node.memory)}",
            "Calculation strategy: rss",
            f"Memory high watermark setting: {watermark}, computed to: {watermark}",
        ],
        "File Descriptors": [f"Total: {node.files}, limit: {node.files_limit}"],
        "Free Disk Space": [
            f"Low free disk space watermark: {size(node.disk_limit)}",
            f"Free disk space: {size(node.disk_free)}",
        ],
        "Totals": [
            f"Connection count: {node.connections}",
            f"Queue count: {'unknown' if queue_count is None else queue_count}",
            f"Virtual host count: {'unknown' if vhost_count is None else vhost_count}",
        ],
        "Listeners": [str(listener) for listener in listeners],
    }
    document = {
        "os": "Linux",
        "pid": node.pid,
        "product_name": PRODUCT_NAME,
        "product_version": node.version,
        "rabbitmq_version": RABBITMQ_VERSION,
        "uptime": node.uptime,
        "is_under_maintenance": is_drained,
        "active_plugins": plugins,
        "data_directory": data_directory,
        "alarms": alarms_of(cli, [node]),
        "memory": {"strategy": "rss", "total": {"rss": node.memory}},
        "vm_memory_calculation_strategy": "rss",
        "vm_memory_high_watermark_limit": node.memory_limit,
        "file_descriptors": {"total_used": node.files, "total_limit": node.files_limit},
        "disk_free": node.disk_free,
        "disk_free_limit": node.disk_limit,
        "totals": {
            "connection_count": node.connections,
            "queue_count": queue_count,
            "virtual_host_count": vhost_count,
        },
        "listeners": [listener.as_json() for listener in listeners],
    }
    return Message(_format_sections(sections), document)


@commands.add("memory_breakdown", "[--unit <unit>]")
def memory_breakdown(cli: Invocation) -> Message:
    """Show the node's estimated memory usage by category, largest first."""
    size = _size_formatter(cli)
    cli.announce(f"Reporting memory breakdown on node {cli.node_name}...")
    usage = cli.call(api.GetNodeUsage(node=cli.node.name))
    parts = {category: usage.memory_parts[part] for part, category in MEMORY_CATEGORIES.items()}
    total = sum(parts.values()) or 1
    lines = [
        f"{category}: {size(count)} ({round(100 * count / total, 2)}%)"
        for category, count in sorted(parts.items(), key=lambda part: -part[1])
    ]
    return Message("\n".join(lines), parts)


@commands.add("cluster_status")
def cluster_status(cli: Invocation) -> Message:
    """Show the cluster's members, versions and alarms."""
    cli.announce(f"Cluster status of node {cli.node_name} ...")
    cluster = cli.cluster_status()
    listeners = read_listeners(cli)
    public = cli.names.public
    name = cluster.cluster.name
    members = [public(node.name) for node in cluster.nodes]
    running = {public(node.name): node for node in cluster.nodes if node.running}
    maintenance = {
        member: "marked for maintenance" if node.state == "draining" else "not under maintenance"
        for member, node in running.items()
    }
    partitions = {
        member: sorted(map(public, node.relayed)) for member, node in running.items() if node.relayed
    }
    sections = {
        "Basics": [f"Cluster name: {name}"],
        "Disk Nodes": members,
        "Running Nodes": list(running),
        "Versions": [f"{member}: {_describe_product(node.version)}" for member, node in running.items()],
        "Maintenance status": [f"Node: {member}, status: {state}" for member, state in maintenance.items()],
        "Alarms": alarm_lines(cli, running.values()),
        "Network Partitions": [
            f"Node {member} cannot communicate with {', '.join(peers)}"
            for member, peers in partitions.items()
        ],
        "Listeners": [f"Node: {listener.node}, interface: {listener.describe()}" for listener in listeners],
    }
    document = {
        "cluster_name": name,
        "disk_nodes": members,
        "ram_nodes": [],
        "running_nodes": list(running),
        "versions": {
            member: {
                "rabbitmq_name": PRODUCT_NAME,
                "rabbitmq_version": RABBITMQ_VERSION,
                "product_version": node.version,
            }
            for member, node in running.items()
        },
        "maintenance_status": maintenance,
        "alarms": alarms_of(cli, running.values()),
        "partitions": partitions,
        "listeners": {cli.node_name: [listener.as_json() for listener in listeners]},
    }
    return Message(_format_sections(sections), document)
