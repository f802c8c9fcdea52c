"""``mqconsole diagnostics report`` on a running, a hung and a stopped node."""

from __future__ import annotations

import json
import os
import stat
import subprocess
import sys
from pathlib import Path

import pika
import pytest

from mqconsole.paths import SOURCE_ROOT
from tests.cluster.ctl.runner import Ctl
from tests.cluster.harness import Cluster, free_port
from tests.timeouts import WAIT_TIMEOUT_S


def run_report(home: Path, path: Path, *options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "mqconsole", "diagnostics", "report", str(path), *options],
        cwd=SOURCE_ROOT,
        env={**os.environ, "MQ_HOME": str(home), "MQ_SMTP_URL": "smtp://mq:planted-smtp@mail"},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
    )


def test_report_has_status_and_logs_but_no_secrets(tmp_path: Path) -> None:
    with Cluster(tmp_path / "home", 1) as cluster:
        home = cluster.start().config.home
        port = cluster.node("node1").amqp
        (home / "logs").mkdir(exist_ok=True)
        if not (log := home / "logs" / "node1.log").exists():
            log.symlink_to(cluster.log_path("node1"))
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port)) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("orders", durable=True, arguments={"note": "planted-argument"})
            channel.basic_publish("", "orders", b"planted-body")
        swapped = pika.PlainCredentials("planted-password", "app")
        with pytest.raises(pika.exceptions.ProbableAuthenticationError):
            pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", port, credentials=swapped))
        target = f"amqp://app:planted-shovel@127.0.0.1:{free_port()}"
        shovel = {"src-uri": "amqp://", "src-queue": "orders", "dest-uri": target, "dest-queue": "copy"}
        Ctl(home)(f"set_parameter shovel copy '{json.dumps(shovel)}'")

        assert run_report(home, tmp_path / "running").returncode == 0
        cluster.pause("node1")
        assert "Not collected: Status from node1" in run_report(home, tmp_path / "hung", "-t", "3").stdout
        cluster.kill("node1")
        assert "Not collected: Status from node1" in run_report(home, tmp_path / "stopped").stdout

        assert "queue 'orders' in vhost '/': state: running" in (tmp_path / "running").read_text()
        for path in (tmp_path / "running", tmp_path / "hung", tmp_path / "stopped"):
            text = path.read_text()
            assert stat.S_IMODE(path.stat().st_mode) == 0o600
            assert "login of '********' from 127.0.0.1" in text
            assert "planted" not in text
            assert cluster.config.secret().hex() not in text
        assert "File exists" in run_report(home, tmp_path / "stopped").stderr
