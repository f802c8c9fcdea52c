"""Import and export of definitions in RabbitMQ's JSON format."""

from __future__ import annotations

import sys
from pathlib import Path

from brokers.embedded.ctl.errors import ExitCode, failure, invalid_arguments
from brokers.embedded.ctl.invocation import Invocation, parse_json_object
from brokers.embedded.ctl.output import Message, to_json
from brokers.embedded.ctl.registry import commands
from brokers.embedded.engine import PRODUCT_FIELDS, RABBITMQ_VERSION
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.definitions import without_link_resources
from brokers.system.files import open_output


def _check_format(cli: Invocation) -> None:
    if cli.options.get("format", "json").lower() != "json":
        raise invalid_arguments(f"--format must be json, not {cli.options['format']!r}", ExitCode.DATA_ERROR)


@commands.add("export_definitions", "<path> [--format <format>]")
def export_definitions(cli: Invocation) -> Message | None:
    """Write the definitions to a file, or to standard output if the path is "-"."""
    _check_format(cli)
    path = cli.arguments[0]
    if path != "-":
        cli.announce(f'Exporting definitions in JSON to a file at "{path}" ...')
    versions = {"rabbit_version": RABBITMQ_VERSION, "rabbitmq_version": RABBITMQ_VERSION, **PRODUCT_FIELDS}
    document = versions | without_link_resources(cli.call(api.ExportDefinitions()).definitions)
    if path == "-":
        return Message(to_json(document), document)
    try:
        # The file contains password hashes, so a new one is readable only by its owner.
        with open_output(Path(path)) as file:
            # The bytes of a binding key that is not UTF-8 become JSON escapes, which an import restores.
            file.write(to_json(document).encode("utf-8", "backslashreplace"))
    except OSError as error:
        raise failure(ExitCode.DATA_ERROR, f"Cannot write {path}: {error.strerror}") from error
    return None


@commands.add("import_definitions", "[<path>] [--format <format>]", timeout_s=600)
def import_definitions(cli: Invocation) -> Message:
    """Import definitions from a file or from standard input, and wait for the result."""
    _check_format(cli)
    if cli.arguments:
        path = cli.arguments[0]
        try:
            content = Path(path).read_bytes()
        except OSError as error:
            raise invalid_arguments(f"Cannot read {path}: {error.strerror}", ExitCode.DATA_ERROR) from error
        cli.announce(f'Importing definitions in JSON from a file at "{path}" ...')
    else:
        cli.announce("Importing definitions in JSON from standard input ...")
        content = sys.stdin.buffer.read()
    definitions = parse_json_object(content, ExitCode.DATA_ERROR)
    result = cli.change(api.ImportDefinitions(definitions=definitions, overwrite=True))
    for notice in result.notices or ():
        cli.announce(f"Note: {notice}.")
    if result.conflicts:
        raise failure(
            ExitCode.DATA_ERROR, "\n".join(["Some definitions were not imported:", *result.conflicts])
        )
    return Message(
        None if cli.is_quiet else "Successfully imported the definitions.",
        {"result": "ok", "node": cli.node_name},
    )
