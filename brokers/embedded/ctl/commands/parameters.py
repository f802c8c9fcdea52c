"""Runtime parameters, the cluster name and feature flags."""

from __future__ import annotations

from brokers.embedded.ctl.errors import ExitCode, failure
from brokers.embedded.ctl.invocation import Invocation
from brokers.embedded.ctl.output import Table, to_json
from brokers.embedded.ctl.registry import commands
from brokers.embedded.engine.control import api
from brokers.embedded.engine.feature_flags import FEATURE_FLAGS
from brokers.text.json_input import load_json


@commands.add("list_parameters", "[--vhost <vhost>]")
def list_parameters(cli: Invocation) -> Table:
    """List the runtime parameters of a virtual host, with masked passwords."""
    cli.announce(f'Listing runtime parameters for vhost "{cli.vhost}" ...')
    cli.require_vhost()
    rows = cli.call(api.ListDefinitions(sections=["parameters"]))["parameters"]
    return Table(
        ("component", "name", "value"),
        [{**row, "value": to_json(row["value"])} for row in rows if row["vhost"] == cli.vhost],
    )


@commands.add("set_parameter", "[--vhost <vhost>] <component_name> <name> <value>")
def set_parameter(cli: Invocation) -> None:
    """Set a shovel, federation upstream or upstream set to a JSON value."""
    component, name, text = cli.arguments
    cli.announce(f'Setting runtime parameter "{name}" for component "{component}" in vhost "{cli.vhost}" ...')
    cli.change(api.SetParameter(vhost=cli.vhost, component=component, name=name, value=_parse_json(text)))


@commands.add("clear_parameter", "[--vhost <vhost>] <component_name> <name>")
def clear_parameter(cli: Invocation) -> None:
    """Delete a shovel, federation upstream or upstream set."""
    component, name = cli.arguments
    cli.announce(
        f'Clearing runtime parameter "{name}" for component "{component}" on vhost "{cli.vhost}" ...'
    )
    cli.change(api.DeleteParameter(vhost=cli.vhost, component=component, name=name))


@commands.add("list_global_parameters")
def list_global_parameters(cli: Invocation) -> Table:
    """List the global parameters."""
    cli.announce("Listing global runtime parameters ...")
    rows = cli.call(api.ListDefinitions(sections=["global_parameters"]))["global_parameters"]
    return Table(("name", "value"), [{**row, "value": to_json(row["value"])} for row in rows])


@commands.add("set_global_parameter", "<name> <value>")
def set_global_parameter(cli: Invocation) -> None:
    """Set a global parameter to a JSON value."""
    name, text = cli.arguments
    cli.announce(f'Setting global runtime parameter "{name}" to "{text}" ...')
    cli.change(api.SetGlobalParameter(name=name, value=_parse_json(text)))


def _parse_json(text: str) -> object:
    try:
        return load_json(text)
    except ValueError as error:
        raise failure(ExitCode.UNAVAILABLE, f"Could not parse JSON document: {error}") from error


@commands.add("clear_global_parameter", "<name>")
def clear_global_parameter(cli: Invocation) -> None:
    """Delete a global parameter."""
    cli.announce(f'Clearing global runtime parameter "{cli.arguments[0]}" ...')
    cli.change(api.DeleteGlobalParameter(name=cli.arguments[0]))


@commands.add("set_cluster_name", "<name>")
def set_cluster_name(cli: Invocation) -> None:
    """Set the name that the cluster shows to clients."""
    cli.announce(f"Setting cluster name to {cli.arguments[0]} ...")
    cli.change(api.SetGlobalParameter(name="cluster_name", value=cli.arguments[0]))


@commands.add("list_feature_flags", "[<column> ...]")
def list_feature_flags(cli: Invocation) -> Table:
    """List the feature flags. All are enabled."""
    columns = cli.columns("name state", "stability provided_by desc doc_url")
    cli.announce("Listing feature flags ...")
    cli.call(api.Ping())
    common = {"state": "enabled", "stability": "required", "provided_by": "rabbit"}
    return Table(columns, [{"name": name, "desc": text, **common} for name, text in FEATURE_FLAGS.items()])


@commands.add("enable_feature_flag", "<flag>")
def enable_feature_flag(cli: Invocation) -> None:
    """Succeed for ``all`` or a listed feature flag, because these are already enabled."""
    name = cli.arguments[0]
    cli.announce("Enabling all feature flags ..." if name == "all" else f'Enabling feature flag "{name}" ...')
    cli.call(api.Ping())
    if name != "all" and name not in FEATURE_FLAGS:
        raise failure(
            ExitCode.USAGE,
            f"The feature flag {name} is unsupported. Run 'list_feature_flags' for the others.",
        )
