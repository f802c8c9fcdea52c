"""``mqconsole standby`` and the REST API on two real sites, whose consoles have never run."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import httpx
import pika
import pytest
from django.test import Client
from django.utils import timezone

from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.framework.operations import worker
from brokers.models import Operation
from mqconsole.accounts.models import ApiToken, User
from mqconsole.audit.models import Event
from mqconsole.audit.tasks import export_audit_head
from tests.cluster.harness import free_base_port, free_port
from tests.timeouts import WAIT_TIMEOUT_S, until

ACTIVE_SITE = "/api/health/checks/active-site"


class Site:
    """A broker of one node, started with ``mqconsole cluster start``."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.amqp = free_base_port(1)
        self.management = free_port()
        self.prometheus = free_port()

    def run(self, *arguments: str, status: int = 0) -> subprocess.CompletedProcess[str]:
        settings = {
            "MQ_HOME": self.home,
            "MQ_NODES": 1,
            "MQ_AMQP_PORT": self.amqp,
            "MQ_MANAGEMENT_PORT": self.management,
            "MQ_PROMETHEUS_PORT": self.prometheus,
        }
        result = subprocess.run(
            [sys.executable, "-m", "mqconsole", *arguments],
            cwd=PROJECT_ROOT,
            env=os.environ | {name: str(value) for name, value in settings.items()},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=2 * WAIT_TIMEOUT_S,
        )
        assert result.returncode == status, result.stdout + result.stderr
        return result

    def standby(self, *arguments: str) -> Any:
        return json.loads(self.run("standby", *arguments, "--json").stdout)

    def get(self, path: str, port: int | None = None) -> tuple[int, str]:
        with closing(HTTPConnection("127.0.0.1", port or self.management, WAIT_TIMEOUT_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    def connect(self) -> pika.BlockingConnection:
        return pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", self.amqp))


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[tuple[Site, Site]]:
    pair = Site(tmp_path / "east"), Site(tmp_path / "west")
    try:
        for site in pair:
            site.run("cluster", "start")
        yield pair
    finally:
        for site in pair:
            site.run("cluster", "stop")


def test_commands_pair_switch_over_and_promote(sites: tuple[Site, Site], db: None, settings: Any) -> None:
    east, west = sites
    with east.connect() as connection:
        channel = connection.channel()
        channel.queue_declare("orders", durable=True)
        channel.confirm_delivery()
        channel.basic_publish("", "orders", b"order-1", pika.BasicProperties(delivery_mode=2))

    invitation = east.standby("invite")["invitation"]
    west.run("standby", "follow", invitation)
    status = west.standby("status")
    assert status["role"] == "standby"
    assert status["promotable"] is True
    assert status["behind"] == []
    assert status["recovery_point_s"] is not None
    assert east.get(ACTIVE_SITE)[0] == 200
    assert west.get(ACTIVE_SITE)[0] == 503
    west.run("cluster", "health", "ready")
    metrics = west.get("/metrics", west.prometheus)[1]
    assert 'mqconsole_site_role{role="standby"} 1' in metrics
    assert "mqconsole_standby_recovery_point_seconds " in metrics

    assert west.standby("switchover")["epoch"] == status["epoch"] + 1
    assert east.get(ACTIVE_SITE)[0] == 503
    assert west.get(ACTIVE_SITE)[0] == 200

    until(lambda: east.standby("status")["promotable"], "the former primary is a promotable standby")
    west.run("cluster", "stop")
    assert "may be lost" in east.run("standby", "promote", "--reason", "a flood").stderr
    assert east.get(ACTIVE_SITE)[0] == 200
    with east.connect() as connection:
        assert connection.channel().basic_get("orders", auto_ack=True)[2] == b"order-1"

    for site in sites:
        assert not (site.home / "console.sqlite3").exists()
        files = [path for path in site.home.rglob("*") if path.suffix in (".json", ".log") and path.is_file()]
        assert [path for path in files if invitation.encode() in path.read_bytes()] == []
    settings.MQ_HOME = east.home
    export_audit_head()
    promotion = Event.objects.get(kind="standby.command-finished", subject__startswith="standby-promote")
    assert promotion.parsed_details["reason"] == "a flood"


@pytest.mark.slow
def test_restart_without_the_standby_is_reported_and_passes_the_probes(sites: tuple[Site, Site]) -> None:
    east, west = sites
    remedy = "standby continue-alone"
    url = f"http://127.0.0.1:{east.management}/api"
    with httpx.Client(base_url=url, auth=("guest", "guest"), timeout=WAIT_TIMEOUT_S, trust_env=False) as api:
        api.put("queues/%2F/unused", json={"durable": True}).raise_for_status()
        shovel = {"src-uri": "amqp://", "src-queue": "outbox", "dest-uri": "amqp://", "dest-queue": "work"}
        api.put("parameters/shovel/%2F/out", json={"value": shovel}).raise_for_status()
        west.run("standby", "follow", east.standby("invite")["invitation"])
        west.run("cluster", "stop")
        east.run("cluster", "stop")
        east.run("cluster", "start")

        for path in ("health/checks/alarms", "queues/%2F/unused", "shovels"):
            until(partial(lambda path: remedy in api.get(path).text, path), f"{path} reports the wait")
        assert api.get("health/checks/alarms").status_code == 503
        status = east.run("cluster", "status", status=5)
        assert "Waiting for standby" in status.stdout
        assert remedy in status.stderr
        assert remedy in east.run("cluster", "health", "ready", status=1).stderr
        assert (east.home / "logs" / "node1.log").read_text().count(remedy) == 1
        for probe in ("live", "serving"):
            east.run("cluster", "health", probe)
        for check in (
            "active-site",
            "local-alarms",
            "virtual-hosts",
            "is-in-service",
            "ready-to-serve-clients",
        ):
            api.get(f"health/checks/{check}").raise_for_status()

        east.run("standby", "continue-alone")
        until(lambda: api.get("health/checks/alarms").is_success, "the health check passes")
        until(lambda: "waiting_for" not in api.get("queues").text, "no queue waits")


@pytest.mark.slow
def test_rest_api_pairs_limits_and_detaches(sites: tuple[Site, Site], db: None, settings: Any) -> None:
    east, west = sites
    owner = User.objects.create_superuser("ana")
    token, key = ApiToken.issue(owner, "test", "admin", timezone.now() + timedelta(days=1))
    ApiToken.objects.filter(pk=token.pk).update(reauthenticated=timezone.now())
    client = Client(headers={"Authorization": f"Bearer {key}"})
    url = "/api/v1/clusters/local"

    def status(site: Site) -> Any:
        settings.MQ_HOME = site.home
        return client.get(f"{url}/standby").json()

    def operate(site: Site, name: str, **params: object) -> Any:
        settings.MQ_HOME = site.home
        request = {"type": f"standby-{name}", "params": params}
        response = client.post(f"{url}/operations", request, content_type="application/json")
        assert response.status_code == 201, response.text
        operation = Operation.objects.get(pk=response.json()["id"])
        worker.run_to_completion(operation)
        assert operation.state == "done", operation.error
        return response.json()["result"]

    invitation = operate(east, "invite")["invitation"]
    operate(west, "follow", invitation=invitation)
    until(lambda: status(east)["promotable"], "the standby is promotable")
    operate(east, "switchover")
    assert status(east)["role"] == "standby"
    assert status(west)["role"] == "primary"

    operate(west, "max-lag", max_lag=2)
    until(lambda: status(west)["is_lag_enforced"], "the primary enforces the limit")
    east.run("cluster", "stop")
    until(lambda: west.get(ACTIVE_SITE)[0] == 503, "the lag limit blocks the primary")
    operate(west, "continue-alone")
    until(lambda: west.get(ACTIVE_SITE)[0] == 200, "the primary serves clients again")
    operate(west, "detach")
    assert invitation not in str([*Operation.objects.values(), *Event.objects.values()])
