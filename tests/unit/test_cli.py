"""The ``mqconsole`` command, its paths and its configuration reference."""

from __future__ import annotations

import argparse
import dataclasses
import errno
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import GenericAlias
from typing import Any, Literal, get_args, get_origin, get_type_hints
from unittest.mock import Mock

import pytest
from django.core.management import BaseCommand, get_commands, load_command_class
from django.test import override_settings

from brokers.embedded.engine import __version__
from brokers.management.handlers import DEST_PREFIX
from brokers.management.standalone import StandaloneCommand
from brokers.text.installation import format_join_command, format_upgrade_command
from mqconsole import cli, paths
from tests.cluster.harness import free_base_port, free_port
from tests.timeouts import WAIT_TIMEOUT_S

PACKAGES = ("brokers", "monitoring", "mqconsole")


def run_cli(home: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "mqconsole", *arguments],
        cwd=paths.SOURCE_ROOT,
        env={"MQ_HOME": str(home), "MQCONSOLE_BUILD": "interpreted", **variables},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
    )


def test_closed_output_ends_a_command_without_a_traceback(tmp_path: Path) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as output:
        command = subprocess.run(
            [sys.executable, "-m", "mqconsole", "config", "check"],
            cwd=paths.SOURCE_ROOT,
            env={"MQ_HOME": str(tmp_path)},
            stdout=output,
            stderr=subprocess.PIPE,
            timeout=WAIT_TIMEOUT_S,
        )
    assert command.returncode == cli.EXIT_BROKEN_PIPE
    assert command.stderr == b""


def test_a_full_disk_ends_a_server_without_a_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(os, "umask", Mock())
    monkeypatch.setattr(StandaloneCommand, "handle", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with pytest.raises(SystemExit, match="1"):
        StandaloneCommand().run_from_argv(["mqconsole", "run"])
    assert "Free some disk space" in capsys.readouterr().err


@pytest.mark.slow
def test_an_invalid_limit_is_reported_before_a_node_starts(tmp_path: Path) -> None:
    assert "whole number of bytes" in run_cli(tmp_path, "run", MQ_DISK_FREE_LIMIT="2GB").stderr
    assert not (tmp_path / "cluster").exists()


def test_every_product_command_is_in_a_group() -> None:
    commands = get_commands()
    product_commands = {name for name, app in commands.items() if app.partition(".")[0] in PACKAGES}
    product_commands.remove("ping_database")  # Only the supervisor runs it.
    assert product_commands - set(cli.SUBCOMMANDS) == set(), "add the command to GROUPS in mqconsole/cli.py"
    assert set(cli.SUBCOMMANDS) - set(commands) == {"manage"}


@pytest.mark.parametrize("name", sorted(set(cli.SUBCOMMANDS) - {"manage"}))
def test_command_help_describes_its_arguments_and_hides_generic_options(name: str) -> None:
    parser = cli.load_command(name).create_parser(cli.PROGRAM, name)
    assert "--pythonpath" not in parser.format_help()
    if get_commands()[name].partition(".")[0] in PACKAGES and name != "migrate":
        assert [action.dest for action in parser._actions if not action.help] == []


def runnable_parsers(
    parser: argparse.ArgumentParser, inherited: dict[str, Any]
) -> Iterator[tuple[argparse.ArgumentParser, dict[str, Any]]]:
    """Yield each parser that can end a command line, with the type of each value in its result."""
    types = dict(inherited)
    subparsers = None
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            subparsers = action
        elif action.default is not argparse.SUPPRESS and not action.dest.startswith(DEST_PREFIX):
            types[action.dest] = parsed_type(action)
    if subparsers is None or not subparsers.required:
        yield parser, types
    if subparsers is not None:
        for subparser in subparsers.choices.values():
            yield from runnable_parsers(subparser, types)


def parsed_type(action: argparse.Action) -> Any:
    result: Any = action.type or str
    if action.nargs == 0:
        result = bool
    elif not isinstance(result, type):
        result = get_type_hints(result)["return"]
    if action.nargs not in (None, 0, "?"):
        result = GenericAlias(list, result)
    if isinstance(action, argparse._AppendAction):
        result = GenericAlias(list, result)
    return result | None if action.default is None and not action.required else result


def without_literals(annotation: Any) -> Any:
    if get_origin(annotation) is list:
        return GenericAlias(list, without_literals(get_args(annotation)[0]))
    return str if get_origin(annotation) is Literal else annotation


@pytest.mark.parametrize(
    "name",
    [name for name, app in get_commands().items() if app.partition(".")[0] in PACKAGES and name != "migrate"],
)
def test_options_classes_match_the_parsers(name: str) -> None:
    generic_options = {action.dest for action in BaseCommand().create_parser(cli.PROGRAM, name)._actions}
    command_parser = load_command_class(get_commands()[name], name).create_parser(cli.PROGRAM, name)
    for parser, types in runnable_parsers(command_parser, {}):
        parsed = {dest: kind for dest, kind in types.items() if dest not in generic_options | {"skip_checks"}}
        handler = parser.get_default("handler")
        if handler is None:
            assert not parsed, f"{parser.prog} has options, so it needs set_handler()"
            assert command_parser is parser or len(list(runnable_parsers(command_parser, {}))) == 1
            continue
        hints = get_type_hints(handler.options_class)
        declared = {
            field.name: without_literals(hints[field.name])
            for field in dataclasses.fields(handler.options_class)
            if field.name not in ("parameters", "action")
            and (field.name in parsed or field.default is dataclasses.MISSING)
        }
        assert declared == parsed, parser.prog


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--help"], "Backup and restore:"),
        (["--version"], f"{__version__} (interpreted)"),
        (["cluster", "start", "--help"], "--amqp-port"),
    ],
)
def test_help_and_version_create_no_data_directory(
    tmp_path: Path, arguments: list[str], expected: str
) -> None:
    result = run_cli(tmp_path / "home", *arguments)
    assert result.returncode == 0, result.stderr
    assert expected in result.stdout
    assert not (tmp_path / "home").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "variables", "expected"),
    [
        (["bakup"], {}, "Did you mean 'backup'?"),
        (["run"], {"MQ_NODES": "many"}, "MQ_NODES is 'many'"),
        (["run"], {"MQ_HTTP_PORT": "70000"}, "MQ_HTTP_PORT is '70000'"),
        (["check"], {"MQ_LOG_LEVEL": "loud"}, "MQ_LOG_LEVEL is 'loud'"),
        (["run"], {"DATABASE_URL": "nonsense"}, "DATABASE_URL is not a valid"),
        (["run"], {"MQ_HOME": "/dev/null/home"}, "Set MQ_HOME to a writable directory"),
        (["backup", "list"], {}, "does not exist. Create it with 'mqconsole run'"),
    ],
)
def test_errors_have_advice_and_no_traceback(
    tmp_path: Path, arguments: list[str], variables: dict[str, str], expected: str
) -> None:
    # "run" starts the nodes while the console's settings are loaded.
    ports = {"MQ_AMQP_PORT": str(free_base_port(3)), "MQ_HTTP_PORT": str(free_port())}
    result = run_cli(tmp_path, *arguments, **(ports | variables))
    assert result.returncode != 0
    assert expected in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.slow
def test_an_empty_database_is_reported(tmp_path: Path) -> None:
    (tmp_path / "console.sqlite3").touch()
    assert "Run 'mqconsole migrate'" in run_cli(tmp_path, "backup", "list").stderr


def test_other_platforms_are_rejected(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    with pytest.raises(SystemExit):
        cli.prepare_environment()
    assert "only on Linux" in capsys.readouterr().err


def test_relative_paths_refer_to_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    environ = {"MQ_TLS_CERT": "cert.pem", "MQ_BACKUPS": "s3://bucket", "DATABASE_URL": "sqlite:///db"}
    paths.make_paths_absolute(environ)
    assert environ == {
        "MQ_TLS_CERT": f"{os.getcwd()}/cert.pem",
        "MQ_BACKUPS": "s3://bucket",
        "DATABASE_URL": f"sqlite:///{os.getcwd()}/db",
    }


@override_settings(IS_CHECKOUT=False)
def test_a_wheel_installation_suggests_no_make_or_git_commands() -> None:
    assert format_join_command("token") == "mqconsole cluster run --join token"
    assert format_upgrade_command("1.2.0", "make nodes", "interpreted") == (
        "pip install ./mqconsole-1.2.0-py3-none-any.whl && mqconsole cluster run"
    )
    assert "./mqconsole-1.2.0-cp*linux*.whl" in format_upgrade_command("1.2.0", "make run", "compiled")


def test_a_systemd_installation_suggests_no_make_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (unit := tmp_path / "mqconsole-cluster.service").touch()
    monkeypatch.setattr("brokers.text.installation.SYSTEMD_UNIT", unit)
    assert format_upgrade_command("", "make run", "compiled").startswith("systemctl stop mqconsole-cluster ")
