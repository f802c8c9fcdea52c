"""Virtual hosts and their limits."""

from __future__ import annotations

from dataclasses import asdict
from typing import Final

from brokers.embedded.ctl.errors import no_such_vhost
from brokers.embedded.ctl.invocation import Invocation, parse_json_object
from brokers.embedded.ctl.output import Message, Table, to_json
from brokers.embedded.ctl.registry import commands
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.definition_rows import VHost
from brokers.embedded.engine.control.definitions import RABBITMQ_VHOST_LIMITS

_SETTINGS_USAGE: Final = "<vhost> [--description <text>] [--tags <tags>] [--default-queue-type <type>]"


@commands.add("list_vhosts", "[<column> ...]")
def list_vhosts(cli: Invocation) -> Table:
    """List the virtual hosts."""
    columns = cli.columns("name", "description tags default_queue_type protected_from_deletion tracing")
    cli.announce("Listing vhosts ...")
    return Table(
        columns,
        [
            {**asdict(vhost), "tags": list(vhost.tags), "protected_from_deletion": vhost.is_protected}
            for vhost in cli.call(api.ListVhosts())
        ],
    )


@commands.add("add_vhost", _SETTINGS_USAGE)
def add_vhost(cli: Invocation) -> None:
    """Create a virtual host, or update the given settings of an existing one."""
    name = cli.arguments[0]
    cli.announce(f'Adding vhost "{name}" ...')
    _set_vhost(cli, cli.find_vhost(name) or VHost(name))


@commands.add("update_vhost_metadata", _SETTINGS_USAGE)
def update_vhost_metadata(cli: Invocation) -> None:
    """Update the given settings of a virtual host."""
    name = cli.arguments[0]
    cli.announce(f'Updating metadata of vhost "{name}" ...')
    if (existing := cli.find_vhost(name)) is None:
        raise no_such_vhost(name)
    _set_vhost(cli, existing)


def _set_vhost(cli: Invocation, existing: VHost) -> None:
    description = cli.options.get("description", existing.description)
    tags = list(existing.tags)
    if "tags" in cli.options:
        tags = [tag.strip() for tag in cli.options["tags"].split(",") if tag.strip()]
    cli.change(api.SetVhost(existing.name, description, tags, cli.options.get("default-queue-type")))


@commands.add("delete_vhost", "<vhost>")
def delete_vhost(cli: Invocation) -> None:
    """Delete a virtual host with all of its queues and messages."""
    name = cli.arguments[0]
    cli.announce(f'Deleting vhost "{name}" ...')
    if cli.find_vhost(name) is None:
        raise no_such_vhost(name)
    cli.change(api.DeleteVhost(name=name))


@commands.add("list_vhost_limits", "[--vhost <vhost>] [--global]")
def list_vhost_limits(cli: Invocation) -> Table | Message:
    """List the limits of one virtual host or of all."""
    if "global" in cli.options:
        cli.announce("Listing limits for all vhosts ...")
        vhosts = [vhost for vhost in cli.call(api.ListVhosts()) if vhost.limits]
        return Table(
            ("vhost", "limits"),
            [{"vhost": vhost.name, "limits": to_json(vhost.limits)} for vhost in vhosts],
        )
    cli.announce(f'Listing limits for vhost "{cli.vhost}" ...')
    limits = cli.require_vhost().limits
    return Message(to_json(limits), limits) if limits else Message("", [])


@commands.add("set_vhost_limits", "[--vhost <vhost>] <definition>")
def set_vhost_limits(cli: Invocation) -> None:
    """Replace max-connections and max-queues of a virtual host, and max-bytes if it is given."""
    definition = cli.arguments[0]
    cli.announce(f'Setting vhost limits to "{definition}" for vhost "{cli.vhost}" ...')
    limits = dict.fromkeys(RABBITMQ_VHOST_LIMITS) | parse_json_object(definition)
    cli.change(api.SetVhostLimits(vhost=cli.vhost, limits=limits))


@commands.add("clear_vhost_limits", "[--vhost <vhost>]")
def clear_vhost_limits(cli: Invocation) -> None:
    """Remove the limits of a virtual host."""
    cli.announce(f'Clearing vhost "{cli.vhost}" limits ...')
    cli.change(api.SetVhostLimits(vhost=cli.vhost, limits=dict.fromkeys(cli.require_vhost().limits)))


@commands.add("trace_on", "[--vhost <vhost>]")
def trace_on(cli: Invocation) -> Message:
    """Turn the firehose tracer on."""
    cli.announce(f'Starting tracing for vhost "{cli.vhost}" ...')
    cli.change(api.SetTracing(vhost=cli.vhost, on=True))
    return Message(f"Trace enabled for vhost {cli.vhost}")


@commands.add("trace_off", "[--vhost <vhost>]")
def trace_off(cli: Invocation) -> Message:
    """Turn the firehose tracer off."""
    cli.announce(f'Stopping tracing for vhost "{cli.vhost}" ...')
    cli.change(api.SetTracing(vhost=cli.vhost, on=False))
    return Message(f"Trace disabled for vhost {cli.vhost}")
