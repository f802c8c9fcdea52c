"""Generate the reference sections of the documentation site from the code.

Each generator yields lines of Markdown. The hook in ``docs/hooks.py`` inserts them in place of the marker
``<!-- generated: NAME -->``, where ``NAME`` is a key of ``SECTIONS``.
"""

from __future__ import annotations

import ast
import inspect
import json
import re
import sys
from argparse import ArgumentParser, _SubParsersAction
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Any, Final

import msgspec
from msgspec.json import schema_components

from brokers.embedded.engine.control.api import COMMANDS, OTHER_CALL, Command
from brokers.embedded.engine.rabbitmq_conf.supported import RULES
from brokers.embedded.engine.rabbitmq_conf.unsupported import UNSUPPORTED
from brokers.embedded.http_api.prometheus import histograms, nodes, raft, site
from brokers.embedded.http_api.prometheus.exposition import (
    CONSOLE_PREFIX,
    DETAILED_PREFIX,
    RABBITMQ_PREFIX,
    ExportedHistogram,
    ExportedMetric,
)
from brokers.embedded.http_api.prometheus.objects import CHANNEL_FAMILIES, CONNECTION_FAMILIES
from brokers.embedded.http_api.prometheus.queues import QUEUE_FAMILIES
from brokers.embedded.http_api.resources import ROUTES
from brokers.framework.operations import OPERATION_TYPES
from brokers.system.environment import VARIABLES, Environment
from brokers.system.environment.variable import Section
from monitoring.prometheus import clusters, queues
from monitoring.timeseries.metric import PUBLIC_METRICS
from mqconsole import cli
from mqconsole.api.schema import openapi_schema
from mqconsole.stability import is_stable


class JsonSchema(msgspec.Struct, rename="camel"):
    """The keywords of JSON Schema that the reference shows."""

    ref: str | None = msgspec.field(default=None, name="$ref")
    definitions: dict[str, JsonSchema] = msgspec.field(default_factory=dict, name="$defs")
    description: str = ""
    type: str | list[str] = "any"
    format: str | None = None
    any_of: list[JsonSchema] = []
    enum: list[object] | None = None
    items: JsonSchema | bool = False
    properties: dict[str, JsonSchema] | None = None
    required: list[str] = []
    discriminator: object = None
    default: object = None
    minimum: int | float | None = None
    maximum: int | float | None = None
    max_length: int | None = None
    max_items: int | None = None


class Parameter(msgspec.Struct):
    name: str
    location: str = msgspec.field(name="in")
    schema: JsonSchema


class MediaType(msgspec.Struct):
    schema: JsonSchema


class Body(msgspec.Struct):
    content: dict[str, MediaType] = {}


class Endpoint(msgspec.Struct, rename="camel"):
    """An operation object of OpenAPI."""

    tags: list[str]
    summary: str
    responses: dict[str, Body]
    description: str = ""
    parameters: list[Parameter] = []
    request_body: Body = msgspec.field(default_factory=Body)


def command_parsers() -> dict[str, ArgumentParser]:
    """Return the parser of each ``mqconsole`` command, except ``manage``, which delegates to Django."""
    return {
        name: cli.load_command(name).create_parser(cli.PROGRAM, name)
        for name in cli.SUBCOMMANDS
        if name != "manage"
    }


def generate_commands() -> Iterator[str]:
    """Yield an index of the commands, then the ``--help`` output of each command and subcommand."""
    parsers = command_parsers()
    yield from _table(
        ("Command", "Description"),
        (
            (f"[`{name}`](#mqconsole-{name})" if name in parsers else f"`{name}`", command.summary)
            for name, command in cli.SUBCOMMANDS.items()
        ),
    )
    for name, parser in parsers.items():
        yield from _help_section("##", name, parser)
        # The subcommands of "operate" are documented with the operations.
        if name != "operate":
            for subcommand, subparser in _subparsers(parser).items():
                yield from _help_section("###", f"{name} {subcommand}", subparser)


def generate_management_api() -> Iterator[str]:
    """Yield a table of the management HTTP API's endpoints. Each description is the handler's summary line."""
    yield from _table(
        ("Method", "Path", "Required tag", "Description"),
        (
            (
                route.method,
                f"`/api/{'/'.join(route.segments)}`",
                "None" if route.tag == "anonymous" else f"`{route.tag}`",
                (route.handler.__doc__ or "").partition("\n")[0],
            )
            for route in sorted(ROUTES, key=lambda route: route.segments)
        ),
    )


def generate_control_api() -> Iterator[str]:
    """Yield the control commands by subject, and the types that they use."""
    commands = list(COMMANDS.values())
    raw_results, raw_schemas = schema_components(
        [*(command.result_type for command in commands), *commands], schema_hook=lambda kind: {"type": "any"}
    )
    schemas_text = json.dumps([schema.get("properties") for schema in raw_schemas.values()])
    results = msgspec.convert(raw_results, list[JsonSchema])
    schemas = msgspec.convert(raw_schemas, dict[str, JsonSchema])
    for module, pairs in groupby(zip(commands, results, strict=False), key=lambda pair: pair[0].__module__):
        yield from (f"## {inspect.getdoc(sys.modules[module])}".rstrip("."), "")
        for command, result in pairs:
            # A command that is a parameter of another one is also listed with the types.
            is_parameter = f'/{command.__name__}"' in schemas_text
            parameters = schemas[command.__name__] if is_parameter else schemas.pop(command.__name__)
            yield from (f"### {command.method} ({command.__name__})", "", parameters.description, "")
            yield f"- Effect: {command.effect}. Runs on: {command.runs_on}. Timeout: {command.timeout_s:g} s."
            if command.works_in_minority:
                yield "- Works without a majority, on metadata that may be stale."
            if command.event and command.event is not OTHER_CALL:
                yield f"- Event: {command.event.resource} {command.event.action}."
            if result.type != "null":
                yield f"- Result: {_type_name(result, {})}"
            parameters.properties = {
                name: field
                for name, field in (parameters.properties or {}).items()
                if name not in Command.__struct_fields__
            }
            yield from ("", *_field_table(parameters, "Parameter"))
    yield from ("## Types", "")
    for name, schema in sorted(schemas.items()):
        yield from (f"#### {name}", "", schema.description, "")
        yield from (
            _field_table(schema, "Field") if schema.properties is not None else (_type_name(schema, {}), "")
        )


def generate_operations() -> Iterator[str]:
    """Yield an index of the public operations, then the parameters and CLI usage of each."""
    operation_types = {
        name: OPERATION_TYPES[name] for name in sorted(OPERATION_TYPES) if OPERATION_TYPES[name].public
    }
    parsers = _subparsers(cli.load_command("operate").create_parser(cli.PROGRAM, "operate"))
    yield from _table(
        ("Operation", "Status", "Description"),
        (
            (f"[`{name}`](#{name})", _status(f"command operate {name}"), str(operation_type.title))
            for name, operation_type in operation_types.items()
        ),
    )
    for name, operation_type in operation_types.items():
        yield from (f"## {name}", "", f"{operation_type.title}.", "")
        yield from _command_status(f"operate {name}", parsers[name])
        schema = msgspec.convert(operation_type.parameter_model.model_json_schema(), JsonSchema)
        yield from _field_table(schema, "Parameter")
        yield from _code_block(parsers[name].format_usage())


def generate_supported_keys() -> Iterator[str]:
    """Yield the supported keys of rabbitmq.conf, with the variable that each one sets."""
    yield from _table(
        ("Keys", "Variable", "Default", "Requires"),
        (
            (
                _code_list(rule.keys),
                f"`{rule.variable}`",
                _format_default(rule.variable),
                rule.condition.description if rule.condition else "",
            )
            for rule in RULES
        ),
    )


def generate_unsupported_keys() -> Iterator[str]:
    """Yield the treatment of all other keys of rabbitmq.conf."""
    yield from _table(
        ("Keys", "Result", "Reason", "Accepted values"),
        (
            (
                _code_list(row.keys),
                "Error" if row.is_fatal else "Warning",
                row.reason,
                _code_list(row.accepted),
            )
            for row in UNSUPPORTED
        ),
    )


def generate_settings(section: type[Section]) -> Iterator[str]:
    """Yield a table of a section's environment variables. Each docstring describes the variables above it."""
    rows = []
    description = ""
    [definition] = ast.parse(inspect.getsource(section)).body
    for statement in reversed(list(ast.iter_child_nodes(definition))):
        match statement:
            case ast.Expr(ast.Constant(str(docstring))):
                description = docstring
            case ast.Assign([ast.Name(name)]):
                variable = VARIABLES[name]
                default = _format_default(name) or "none"
                status = "**internal**" if variable.is_internal else _status(f"variable {name}")
                rows.append((f"`{name}`", status, default, variable.kind.accepted, description))
    yield from _table(("Variable", "Status", "Default", "Value", "Description"), reversed(rows))


def _format_default(name: str) -> str:
    variable = VARIABLES[name]
    return variable.unset or (variable.default_text and f"`{variable.default_text}`")


def _code_list(items: Iterable[str]) -> str:
    return ", ".join(f"`{item}`" for item in items)


def generate_api() -> Iterator[str]:
    """Yield the endpoints of the OpenAPI document, grouped by tag, and the schemas that they use."""
    document = openapi_schema()
    endpoints: dict[str, list[str]] = {}
    for path, methods in msgspec.convert(document["paths"], dict[str, dict[str, Endpoint]]).items():
        for method, endpoint in methods.items():
            endpoints.setdefault(endpoint.tags[0], []).extend(_endpoint(f"{method.upper()} {path}", endpoint))
    for tag, lines in endpoints.items():
        yield from (f"## {tag}", "", *lines)
    yield from ("## Schemas", "")
    components = document["components"]
    schemas = components["schemas"]
    for name in sorted(_referenced_schemas([document["paths"], components["responses"]], schemas)):
        schema = msgspec.convert(schemas[name], JsonSchema)
        yield from (f"#### {name}", "")
        if schema.discriminator is not None:
            yield from ("See [Operations](operations.md#request-format).", "")
        elif schema.enum is not None:
            yield from (f"One of {_type_name(schema, {})}.", "")
        else:
            yield from _field_table(schema, "Field", definitions={})


def generate_stored_metrics() -> Iterator[str]:
    """Yield a table of the metrics that the collector stores."""
    yield from _table(
        ("Name", "Status", "Description", "Unit", "Subjects"),
        (
            (
                f"`{metric.name}`",
                _status(f"stored-metric {metric.name}"),
                str(metric.title),
                metric.unit,
                ", ".join(metric.kinds),
            )
            for metric in PUBLIC_METRICS
        ),
    )


def generate_prometheus_metrics() -> Iterator[str]:
    """Yield tables of the Prometheus metrics for clusters, nodes, queues and clients."""
    yield from _metric_section(
        "Clusters", (CONSOLE_PREFIX, {"": (*clusters.AVAILABILITY_METRICS, *clusters.CLUSTER_METRICS)})
    )
    yield from _metric_section(
        "Standby site", (CONSOLE_PREFIX, {"": (site.ROLE_METRICS[0], *site.SITE_METRICS)})
    )
    yield from _metric_section(
        "Nodes",
        (RABBITMQ_PREFIX, nodes.NODE_FAMILIES),
        (RABBITMQ_PREFIX, {"": nodes.queue_type_metrics("quorum")}),
        (CONSOLE_PREFIX, {"": (*nodes.EXTRA_METRICS, *queues.NODE_LAG_METRICS)}),
        (CONSOLE_PREFIX, {"": histograms.NODE_HISTOGRAMS}),
        (RABBITMQ_PREFIX, {"": (histograms.RECEIVED_SIZES,)}),
    )
    yield from _metric_section("Virtual hosts on each node", (CONSOLE_PREFIX, {"": nodes.VHOST_METRICS}))
    yield from _metric_section(
        "Raft members (only from nodes)", (RABBITMQ_PREFIX, {raft.RAFT_FAMILY: raft.QUEUE_RAFT_METRICS})
    )
    yield from _metric_section(
        "Queues",
        (RABBITMQ_PREFIX, QUEUE_FAMILIES),
        (CONSOLE_PREFIX, {queues.EXTRA_QUEUE_FAMILY: queues.extra_queue_metrics(3, lambda queue: False)}),
        (CONSOLE_PREFIX, {queues.REPLICA_FAMILY: queues.REPLICA_LAG_METRICS}),
        (CONSOLE_PREFIX, {histograms.PERCENTILE_FAMILY: histograms.QUEUE_PERCENTILES}),
        (CONSOLE_PREFIX, {histograms.HISTOGRAM_FAMILY: histograms.QUEUE_HISTOGRAMS}),
    )
    yield from _metric_section(
        "Connections and channels",
        (DETAILED_PREFIX, CONNECTION_FAMILIES),
        (DETAILED_PREFIX, CHANNEL_FAMILIES),
    )


def _subparsers(parser: ArgumentParser) -> dict[str, ArgumentParser]:
    # argparse has no public way to list subcommands.
    return next(
        (dict(action.choices) for action in parser._actions if isinstance(action, _SubParsersAction)), {}
    )


def list_options(parser: ArgumentParser) -> list[str]:
    """Return the long options that a command's help lists."""
    return re.findall(r"^  (--[\w-]+)", parser.format_help(), re.MULTILINE)


def _status(name: str) -> str:
    return "stable" if is_stable(name) else "preview"


def _command_status(command: str, parser: ArgumentParser) -> Iterator[str]:
    name = f"command {command}"
    previews = [option for option in list_options(parser) if not is_stable(f"{name} {option}")]
    exceptions = f" Preview options: {_code_list(previews)}." if previews and is_stable(name) else ""
    yield from (f"Status: {_status(name)}.{exceptions}", "")


def _help_section(level: str, command: str, parser: ArgumentParser) -> Iterator[str]:
    yield from (f"{level} mqconsole {command}", "", *_command_status(command, parser))
    yield from _code_block(parser.format_help())


def _endpoint(request_line: str, endpoint: Endpoint) -> Iterator[str]:
    yield from (f"### {endpoint.summary.capitalize()}", "", f"`{request_line}`", "")
    yield from (f"Status: {_status(f'rest {request_line}')}.", "")
    yield from (endpoint.description, "")
    yield from _table(
        ("Parameter", "In", "Type", "Description"),
        (
            (f"`{field.name}`", field.location, _type_name(field.schema, {}), _describe(field.schema))
            for field in endpoint.parameters
            if field.location != "path"
        ),
    )
    bodies = {"Request body": endpoint.request_body}
    bodies |= {f"Response {status}": body for status, body in endpoint.responses.items() if status.isdigit()}
    for label, body in bodies.items():
        for content in body.content.values():
            yield f"- {label}: {_type_name(content.schema, {})}"
    yield ""


def _referenced_schemas(root: object, schemas: Mapping[str, object]) -> set[str]:
    """Return the names of the schemas that ``root`` uses, without the requests for individual operations."""
    names: set[str] = set()
    pending = [root]
    while pending:
        value = pending.pop()
        if isinstance(value, list):
            pending.extend(value)
        elif isinstance(value, dict) and "discriminator" not in value:
            pending.extend(value.values())
            name = value.get("$ref", "").rpartition("/")[2]
            if name in schemas and name not in names:
                names.add(name)
                pending.append(schemas[name])
    return names


def _field_table(
    schema: JsonSchema, heading: str, definitions: Mapping[str, JsonSchema] | None = None
) -> Iterator[str]:
    definitions = schema.definitions if definitions is None else definitions
    yield from _table(
        (heading, "Type", "Required", "Description"),
        (
            (
                f"`{name}`",
                _type_name(field, definitions),
                "Yes" if name in schema.required else "No",
                _describe(field),
            )
            for name, field in (schema.properties or {}).items()
        ),
    )


def _type_name(schema: JsonSchema, definitions: Mapping[str, JsonSchema]) -> str:
    """Describe a type. A reference is inlined if it is in ``definitions``, and becomes a link otherwise."""
    if schema.ref is not None:
        name = schema.ref.rpartition("/")[2]
        return (
            _type_name(definitions[name], definitions)
            if name in definitions
            else f"[{name}](#{name.lower()})"
        )
    if schema.any_of:
        return " or ".join(_type_name(option, definitions) for option in schema.any_of)
    if schema.enum is not None:
        return ", ".join(f"`{json.dumps(value)}`" for value in schema.enum)
    if isinstance(schema.items, JsonSchema) and schema.items != JsonSchema():
        return f"array of {_type_name(schema.items, definitions)}"
    return schema.format or str(schema.type)


def _describe(schema: JsonSchema) -> str:
    sentences = [schema.description]
    for option in schema.any_of or [schema]:
        limits = {
            "Min": option.minimum,
            "Max": option.maximum,
            "Max length": option.max_length,
            "Max items": option.max_items,
        }
        sentences += [f"{label}: {limit:,}." for label, limit in limits.items() if limit is not None]
    if schema.default not in (None, "", [], {}):
        sentences.append(f"Default: `{json.dumps(schema.default)}`.")
    return " ".join(sentences).strip()


def _metric_section(
    title: str, *groups: tuple[str, Mapping[str, Iterable[ExportedMetric[Any] | ExportedHistogram[Any]]]]
) -> Iterator[str]:
    """Yield a heading and a table. Each group is a name prefix and the metrics of each family."""
    rows: dict[str, Sequence[str]] = {}
    for prefix, families in groups:
        for family, metrics in families.items():
            for metric in metrics:
                name = metric.format_name(prefix)
                status = _status(f"metric {name} {metric.type}")
                rows.setdefault(
                    name, (f"`{name}`", metric.type, status, f"`{family}`" if family else "", metric.help)
                )
    yield from (
        f"### {title}",
        "",
        *_table(("Name", "Type", "Status", "Family", "Description"), rows.values()),
    )


def _table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> Iterator[str]:
    """Yield a Markdown table, or nothing if there are no rows."""
    if body := list(rows):
        for row in (headings, ["---"] * len(headings), *body):
            cells = (" ".join(cell.split()).replace("|", r"\|") for cell in row)
            yield f"| {' | '.join(cells)} |"
        yield ""


def _code_block(text: str) -> Iterator[str]:
    yield from ("```text", text.rstrip(), "```", "")


SECTIONS: Final[Mapping[str, Callable[[], Iterable[str]]]] = {
    "api": generate_api,
    "commands": generate_commands,
    "control-api": generate_control_api,
    "management-api": generate_management_api,
    "operations": generate_operations,
    "prometheus-metrics": generate_prometheus_metrics,
    "rabbitmq-conf-supported": generate_supported_keys,
    "rabbitmq-conf-unsupported": generate_unsupported_keys,
    **{f"settings-{s.__name__.lower()}": partial(generate_settings, s) for s in Environment.__bases__},
    "stored-metrics": generate_stored_metrics,
}
