"""Policies and operator policies."""

from __future__ import annotations

from dataclasses import asdict
from typing import Final

from brokers.embedded.ctl.errors import ExitCode, failure
from brokers.embedded.ctl.invocation import Invocation, parse_json_object
from brokers.embedded.ctl.output import Table, to_json
from brokers.embedded.ctl.registry import commands
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.definition_rows import PolicyRow
from brokers.embedded.engine.core.metadata.policies import Policy

_SET_USAGE: Final = (
    "[--vhost <vhost>] [--priority <priority>] [--apply-to <kind>] <name> <pattern> <definition>"
)


def _read_policies(cli: Invocation, *, is_operator: bool) -> dict[str, PolicyRow]:
    """Return the policies or the operator policies of the virtual host, by name."""
    rows = cli.call(api.ListPolicies(vhost=cli.vhost))
    return {row.name: row for row in rows if row.operator == is_operator}


def _list(cli: Invocation, *, is_operator: bool) -> Table:
    cli.require_vhost()
    return Table(
        ("vhost", "name", "pattern", "apply-to", "definition", "priority"),
        [
            {
                **asdict(row),
                "apply-to": row.apply_to,
                "definition": to_json(dict(sorted(row.definition.items()))),
            }
            for row in _read_policies(cli, is_operator=is_operator).values()
        ],
    )


def _set(cli: Invocation, command: type[api.SetPolicy], label: str) -> None:
    name, pattern, definition = cli.arguments
    priority = cli.integer_option("priority", 0)
    cli.announce(
        f'Setting {label} "{name}" for pattern "{pattern}" to "{definition}" with priority "{priority}" '
        f'for vhost "{cli.vhost}" ...'
    )
    cli.require_vhost()
    apply_to = cli.options.get("apply-to", "all")
    cli.change(command(Policy(name, pattern, apply_to, priority, parse_json_object(definition)), cli.vhost))


def _clear(cli: Invocation, command: type[api.DeletePolicy], *, is_operator: bool) -> None:
    cli.require_vhost()
    if cli.arguments[0] not in _read_policies(cli, is_operator=is_operator):
        raise failure(ExitCode.UNAVAILABLE, "Parameter does not exist")
    cli.change(command(cli.arguments[0], vhost=cli.vhost))


@commands.add("list_policies", "[--vhost <vhost>]")
def list_policies(cli: Invocation) -> Table:
    """List the policies of a virtual host."""
    cli.announce(f'Listing policies for vhost "{cli.vhost}" ...')
    return _list(cli, is_operator=False)


@commands.add("set_policy", _SET_USAGE)
def set_policy(cli: Invocation) -> None:
    """Create or replace a policy."""
    _set(cli, api.SetPolicy, "policy")


@commands.add("clear_policy", "[--vhost <vhost>] <name>")
def clear_policy(cli: Invocation) -> None:
    """Delete a policy."""
    cli.announce(f'Clearing policy "{cli.arguments[0]}" on vhost "{cli.vhost}" ...')
    _clear(cli, api.DeletePolicy, is_operator=False)


@commands.add("list_operator_policies", "[--vhost <vhost>]")
def list_operator_policies(cli: Invocation) -> Table:
    """List the operator policies of a virtual host."""
    cli.announce(f'Listing operator policy overrides for vhost "{cli.vhost}" ...')
    return _list(cli, is_operator=True)


@commands.add("set_operator_policy", _SET_USAGE)
def set_operator_policy(cli: Invocation) -> None:
    """Create or replace an operator policy."""
    _set(cli, api.SetOperatorPolicy, "operator policy override")


@commands.add("clear_operator_policy", "[--vhost <vhost>] <name>")
def clear_operator_policy(cli: Invocation) -> None:
    """Delete an operator policy."""
    cli.announce(f'Clearing operator policy "{cli.arguments[0]}" on vhost "{cli.vhost}" ...')
    _clear(cli, api.DeleteOperatorPolicy, is_operator=True)
