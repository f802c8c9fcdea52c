"""Running RabbitMQ CLI tools on cluster hosts, without command injection."""

from __future__ import annotations

import subprocess

import pytest

from brokers.adapters.rabbitmq.commands import Commands
from brokers.domain.errors import ClusterError, ClusterUnavailable, RequestRejected


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"by": "local"}, ["rabbitmqctl", "eval", "a b"]),
        ({"by": "local", "sudo": True}, ["sudo", "-n", "rabbitmqctl", "eval", "a b"]),
        ({"by": "docker", "to": "mq1"}, ["docker", "exec", "mq1", "rabbitmqctl", "eval", "a b"]),
        (
            {"by": "kubectl", "to": "shop/mq-0"},
            ["kubectl", "exec", "--namespace=shop", "mq-0", "--", "rabbitmqctl", "eval", "a b"],
        ),
        (
            {"by": "ssh", "to": "ops@mq1"},
            ["ssh", "-o", "BatchMode=yes", "-o", "ConnectTimeout=5", "ops@mq1", "rabbitmqctl eval 'a b'"],
        ),
    ],
)
def test_command_line_for_each_transport(options: dict[str, object], expected: list[str]) -> None:
    assert Commands.parse(options).build_argv("rabbitmqctl", "eval", "a b") == expected


@pytest.mark.parametrize(
    "options",
    [
        {"by": "sh"},
        {"by": "ssh"},
        {"by": "ssh", "to": "-oProxyCommand=evil"},
        {"by": "ssh", "to": "mq1; evil"},
        {"by": "docker", "to": "mq1 evil"},
        {"by": "kubectl", "to": "shop/-fevil"},
        {"by": "ssh", "to": "ops@-oevil"},
        {"by": "ssh", "to": "mq1\n"},
    ],
)
def test_invalid_transport_or_target_is_rejected(options: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=r"CLI commands must be one of|on which to run commands"):
        Commands.parse(options)


@pytest.mark.parametrize(
    ("said", "kind", "told"),
    [
        (
            "Error: unable to perform an operation on node 'rabbit@a'. Please see diagnostics\n\n * cookie hash: x",
            ClusterUnavailable,
            "^rabbit@a is not running, or",
        ),
        ("Error:\n{:badarg, [{:ets, :lookup, [:rabbit_queue]}]}", ClusterUnavailable, "starting or stopping"),
        ("Error:\n{:undef, [{:rabbit, :foo, [], []}]}", RequestRejected, "^rabbitmqctl failed: {:undef, "),
        ("ssh: connect to host mq1 port 22: timed out", RequestRejected, "failed: ssh: connect to host mq1"),
    ],
)
def test_command_failure_is_explained(
    monkeypatch: pytest.MonkeyPatch, said: str, kind: type[ClusterError], told: str
) -> None:
    monkeypatch.setattr(
        subprocess, "run", lambda words, **_how: subprocess.CompletedProcess(words, 69, "", said)
    )
    with pytest.raises(kind, match=told):
        Commands("local").check()


def test_ssh_failure_is_not_attributed_to_the_command(monkeypatch: pytest.MonkeyPatch) -> None:
    stderr = "Authorized use only.\r\nHost key verification failed.\r\n"
    monkeypatch.setattr(
        subprocess, "run", lambda words, **_how: subprocess.CompletedProcess(words, 255, "", stderr)
    )
    with pytest.raises(
        RequestRejected, match=r"^ssh to ops@mq1 failed: Host key verification failed\. Make sure that"
    ):
        Commands("ssh", "ops@mq1").check()
