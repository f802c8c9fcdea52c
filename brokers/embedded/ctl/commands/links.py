"""Shovels and federation links."""

from __future__ import annotations

from typing import Final

from brokers.embedded.ctl.errors import ExitCode, failure
from brokers.embedded.ctl.invocation import Invocation, Row
from brokers.embedded.ctl.output import Table
from brokers.embedded.ctl.registry import commands
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.link_documents import link_document
from brokers.embedded.engine.core.metadata.parameters import SHOVEL, UPSTREAM

_SHOVEL_COLUMNS: Final = (
    "name",
    "vhost",
    "type",
    "state",
    "source",
    "source_queue",
    "source_exchange",
    "destination",
    "destination_queue",
    "destination_exchange",
    "forwarded",
    "termination_reason",
)
_FEDERATION_COLUMNS: Final = (
    "id",
    "vhost",
    "type",
    "status",
    "upstream",
    "uri",
    "exchange",
    "upstream_exchange",
    "queue",
    "upstream_queue",
    "error",
)
_COLUMN_BY_FIELD: Final = {
    "timestamp": "last_changed",
    "reason": "termination_reason",
    "src_uri": "source",
    "src_queue": "source_queue",
    "src_exchange": "source_exchange",
    "dest_uri": "destination",
    "dest_queue": "destination_queue",
    "dest_exchange": "destination_exchange",
}


def _links(cli: Invocation, *kinds: str) -> list[Row]:
    cli.require_majority()
    rows = cli.names.present([link_document(row) for row in cli.call(api.ListLinks()) if row.kind in kinds])
    return [{_COLUMN_BY_FIELD.get(key, key): value for key, value in row.items()} for row in rows]


@commands.add("shovel_status")
def shovel_status(cli: Invocation) -> Table:
    """List the status of the shovels on all nodes."""
    cli.announce("Listing shovels ...")
    return Table((*_SHOVEL_COLUMNS, "node", "last_changed"), _links(cli, "shovel"))


@commands.add("restart_shovel", "[--vhost <vhost>] <name>")
def restart_shovel(cli: Invocation) -> None:
    """Restart a shovel."""
    cli.announce(f"Restarting dynamic Shovel {cli.arguments[0]} in virtual host {cli.vhost}")
    cli.change(api.RestartLink(vhost=cli.vhost, component=SHOVEL, name=cli.arguments[0]))


@commands.add("resume_link", "[--vhost <vhost>] <component> <name>")
def resume_link(cli: Invocation) -> None:
    """Resume a paused link. The component is shovel or federation-upstream."""
    component, name = cli.arguments
    cli.announce(f"Resuming {component} {name} in vhost {cli.vhost}")
    cli.change(api.PauseLink(vhost=cli.vhost, component=component, name=name, on=False))


@commands.add("delete_shovel", "[--vhost <vhost>] <name>")
def delete_shovel(cli: Invocation) -> None:
    """Delete a shovel."""
    cli.announce(f"Deleting shovel {cli.arguments[0]} in vhost {cli.vhost}")
    cli.change(api.DeleteParameter(vhost=cli.vhost, component=SHOVEL, name=cli.arguments[0]))


@commands.add("federation_status", "[--only-down]")
def federation_status(cli: Invocation) -> Table:
    """List the status of the federation links on all nodes."""
    cli.announce("Listing federation links ...")
    rows = [
        row for row in _links(cli, "exchange", "queue") if "error" in row or "only-down" not in cli.options
    ]
    return Table((*_FEDERATION_COLUMNS, "node", "last_changed"), rows)


@commands.add("restart_federation_link", "<link_id>")
def restart_federation_link(cli: Invocation) -> None:
    """Restart a federation link and the other links of its upstream."""
    link_id = cli.arguments[0]
    cli.announce(f"Restarting federation link {link_id}")
    link = next((row for row in _links(cli, "exchange", "queue") if row["id"] == link_id), None)
    if link is None:
        raise failure(
            ExitCode.UNAVAILABLE, f"No link has the ID {link_id}. Run 'federation_status' for the IDs."
        )
    cli.change(api.RestartLink(vhost=link["vhost"], component=UPSTREAM, name=link["upstream"]))
