"""List the names that users can see, and those that docs/reference/stability.md guarantees."""

from __future__ import annotations

import re
from argparse import ArgumentParser
from collections.abc import Iterator

from brokers.embedded.ctl.commands import COMMANDS_BY_TOOL
from brokers.embedded.engine.rabbitmq_conf.supported import RULES
from brokers.embedded.http_api.resources import ROUTES
from brokers.system.environment import VARIABLES
from monitoring.timeseries.metric import PUBLIC_METRICS
from mqconsole import reference
from mqconsole.api.schema import openapi_schema
from mqconsole.stability import is_stable


def list_stable_names() -> set[str]:
    return set(filter(is_stable, list_public_names()))


def list_public_names() -> set[str]:
    """Return lines that consist of a kind and a name, such as "variable MQ_NODES"."""
    names = {f"variable {name}" for name, variable in VARIABLES.items() if not variable.is_internal}
    names |= {f"rabbitmq.conf {key}" for rule in RULES for key in rule.keys}
    for name, parser in reference.command_parsers().items():
        names.update(_list_commands(f"command {name}", parser))
    names |= {f"{tool} {name}" for tool, commands in COMMANDS_BY_TOOL.items() for name in commands}
    names |= {f"management {route.method} {'/'.join(route.segments)}" for route in ROUTES}
    document = openapi_schema()
    names |= {
        f"rest {method.upper()} {path}" for path, methods in document["paths"].items() for method in methods
    }
    names |= {f"stored-metric {metric.name}" for metric in PUBLIC_METRICS}
    tables = "\n".join(reference.generate_prometheus_metrics())
    names |= {
        f"metric {name} {kind}" for name, kind in re.findall(r"^\| `(\w+)` \| (\w+)", tables, re.MULTILINE)
    }
    return names


def _list_commands(prefix: str, parser: ArgumentParser) -> Iterator[str]:
    """Yield a command, its subcommands, and the options that their help lists."""
    yield prefix
    yield from (f"{prefix} {option}" for option in reference.list_options(parser))
    for name, subparser in reference._subparsers(parser).items():
        yield from _list_commands(f"{prefix} {name}", subparser)
