"""Closes the connections of an operation's superseded runners, because RabbitMQ cannot store a term."""

from __future__ import annotations

from contextlib import suppress

from brokers.adapters.rabbitmq import responses
from brokers.adapters.rabbitmq.management import Management
from brokers.domain.errors import NotFound
from brokers.domain.runners import Runner


def connection_name(runner: Runner) -> str:
    """Return the name of the runner's connections, or an empty string outside an operation."""
    return f"{_prefix(runner)}{runner.term}" if runner.operation else ""


def _prefix(runner: Runner) -> str:
    return f"mqconsole operation {runner.operation} term "


def close_superseded(management: Management, user: str, runner: Runner) -> None:
    """Close the connections of earlier terms, which requeues the messages that they hold."""
    prefix = _prefix(runner)
    for connection in management.get(list[responses.Connection], "connections"):
        name = connection.client_name
        term = name.removeprefix(prefix)
        if (
            connection.user == user
            and name.startswith(prefix)
            and term.isdecimal()
            and int(term) < runner.term
        ):
            with suppress(NotFound):
                management.delete(
                    "connections",
                    connection.name,
                    headers={"X-Reason": "another process runs this operation"},
                )
