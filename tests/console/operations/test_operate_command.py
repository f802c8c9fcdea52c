"""``mqconsole operate``: options derived from the parameter models, and how secrets are read."""

from __future__ import annotations

from io import StringIO
from pathlib import Path
from typing import Any

import pytest
from django.core.management import CommandError, call_command

from brokers.framework.operations import OPERATION_TYPES
from brokers.management.commands.operate import OperationOptions
from brokers.management.common import parameters_from_options
from brokers.management.handlers import read_options
from brokers.models import Cluster, Operation
from mqconsole import cli
from mqconsole.audit.models import Event
from tests.console.fakes.cluster import FakeCluster

pytestmark = pytest.mark.slow

CREATE_USER = ("operate", "set-broker-user", "--user=app", "--new")


class Terminal(StringIO):
    def isatty(self) -> bool:
        return True


def parse(*arguments: str) -> OperationOptions:
    parser = cli.load_command("operate").create_parser(cli.PROGRAM, "operate")
    return read_options(OperationOptions, vars(parser.parse_args(arguments)))


@pytest.mark.parametrize(
    ("command_line", "expected"),
    [
        ("purge --queue / a --queue v b", {"queues": [["/", "a"], ["v", "b"]]}),
        ("drain --node n --clients", {"node": "n", "clients": True}),
        ("set-auto-rebalance --no-enabled", {"enabled": False}),
        ("set-vhost --vhost 5 --tag a --tag b", {"vhost": "5", "tags": ["a", "b"]}),
        ("set-vhost --vhost v --no-tags", {"vhost": "v", "tags": []}),
        ('set-vhost --vhost v --limits {"max-queues":5}', {"vhost": "v", "limits": {"max-queues": 5}}),
        ("redrive --vhost / --name q --no-stop-after", {"vhost": "/", "name": "q", "stop_after": None}),
        ("upgrade --version 1.2", {"version": "1.2"}),
        ("close-connection --connection c --close-reason a --reason b", {"connection": "c", "reason": "a"}),
        (
            "redrive --vhost / --name q --position 3 --accept-risk loss",
            {"vhost": "/", "name": "q", "positions": [3], "accept_risks": ["loss"]},
        ),
    ],
)
def test_options_become_typed_parameters(command_line: str, expected: dict[str, Any]) -> None:
    options = parse(*command_line.split())
    assert (
        parameters_from_options(OPERATION_TYPES[options.action], options).model_dump(exclude_unset=True)
        == expected
    )


def test_shared_options_can_precede_or_follow_the_operation() -> None:
    assert parse("rebalance").cluster == "local"
    for options in (
        parse("--cluster=shop", "--json", "rebalance"),
        parse("rebalance", "--cluster=shop", "--json"),
    ):
        assert options.cluster == "shop"
        assert options.json


def test_every_public_operation_has_help(capsys: pytest.CaptureFixture[str]) -> None:
    parser = cli.load_command("operate").create_parser(cli.PROGRAM, "operate")
    for name in (name for name, kind in OPERATION_TYPES.items() if kind.public):
        with pytest.raises(SystemExit):
            parser.parse_args([name, "--help"])
        assert f"usage: mqconsole operate {name}" in capsys.readouterr().out


@pytest.mark.parametrize("source", ["stdin", "file", "prompt"])
def test_password_is_set_and_not_stored(
    row: Cluster, fake: FakeCluster, source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "password").write_text("canary 1\r\n")
    monkeypatch.setattr("sys.stdin", Terminal() if source == "prompt" else StringIO("canary 1\n"))
    monkeypatch.setattr("brokers.management.options.getpass", lambda prompt: "canary 1")
    options = {"stdin": ["--password-stdin"], "file": [f"--password-file={tmp_path}/password"], "prompt": []}
    output = StringIO()
    call_command(*CREATE_USER, *options[source], "--json", stdout=output)
    assert fake.administration().passwords["app"] == "canary 1"
    assert (
        "canary" not in f"{output.getvalue()}{list(Operation.objects.values())}{list(Event.objects.values())}"
    )


def test_unusable_password_changes_nothing(
    row: Cluster, fake: FakeCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stdin", Terminal())
    monkeypatch.setattr("brokers.management.options.getpass", lambda prompt: prompt)
    for options, message in (
        (["--password-stdin"], "is empty"),
        ([f"--password-file={tmp_path}/missing"], "Cannot read the password"),
        ([], "do not match"),
    ):
        with pytest.raises(CommandError, match=message):
            call_command(*CREATE_USER, *options)
    assert not Operation.objects.exists()
