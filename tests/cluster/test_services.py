"""The services process with real nodes: its failures, its shutdown and its replacement."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

from brokers.system.network import safe_http
from tests.cluster.services import Services
from tests.cluster.stack import Stack
from tests.cluster.test_crash_operations import fill
from tests.notification_receivers import Webhook
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

NOTIFY_SCRIPT: Final = """
from unittest.mock import Mock
from django.db import transaction
from monitoring.notifications import outbox
from tests.console.notification_factories import create_webhook_channel, fire_alert
with transaction.atomic():
    for url in values["urls"]:
        create_webhook_channel(Mock(url=url), url)
    outbox.enqueue([fire_alert("a"), fire_alert("b")])
"""


@pytest.fixture(scope="module")
def services(tmp_path_factory: pytest.TempPathFactory, migrated: Path) -> Iterator[Services]:
    home = tmp_path_factory.mktemp("services") / "home"
    with closing(Services(home, MQ_NODES="1", MQ_OUTGOING_ALLOWED="127.0.0.0/8")) as services:
        services.manage("cluster", "start")
        shutil.copy(migrated, services.home / "console.sqlite3")
        yield services


def start_with_fault(services: Services, fault: str) -> Path:
    log = services.log("services")
    log.unlink(missing_ok=True)
    services.start("services", "-m", "tests.cluster.faulty_services", fault)
    return log


def start_stack(folder: Path, migrated: Path, **env: str) -> Stack:
    home = folder / "home"
    home.mkdir()
    shutil.copy(migrated, home / "console.sqlite3")
    return Stack(home, **env)


def wait_for_change(stack: Stack, query: str) -> None:
    before = stack.rows(query)
    stack.cluster.wait_for(lambda: stack.rows(query) != before, f"a new result of: {query}")


def test_a_crashed_worker_restarts_and_finishes_its_task_at_shutdown(services: Services) -> None:
    log = start_with_fault(services, "crashed worker")
    services.wait_for(lambda: "the task has started" in log.read_text(), "the task starts")
    assert "an injected fault" in log.read_text()
    services.terminate("services")
    assert services.wait_for_exit("services") == 0
    assert "the task has finished" in log.read_text()


@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ("beat", "Celery beat exceeded its time limit"),
        ("checks", "the checks loop exceeded its time limit"),
        ("collector", "writing the metrics of cluster Local cluster exceeded its time limit"),
        ("worker", "the Celery worker's loop exceeded its time limit"),
        ("task", "the task brokers.tasks.fail_abandoned_operations exceeded its time limit of 300 s"),
        ("crashed collector", "the thread 'collector' has ended"),
    ],
)
def test_a_failed_thread_ends_the_process(services: Services, fault: str, reason: str) -> None:
    log = start_with_fault(services, fault)
    assert services.wait_for_exit("services") == 1
    assert f"Exiting for a restart, because {reason}" in log.read_text()
    assert "most recent call first" in log.read_text()


def test_slow_receivers_do_not_delay_other_channels(services: Services) -> None:
    with Webhook() as slow, Webhook() as fast:
        slow.pause = safe_http.TIMEOUT_S
        services.start("services")
        services.shell(NOTIFY_SCRIPT, urls=[f"{slow.url}?1", f"{slow.url}?2", f"{slow.url}?3", fast.url])
        fast.wait(2)
        attempts = services.rows("select 1 from monitoring_delivery where not ok")
        services.kill("services")
        assert not attempts, "the last channel has waited for another one's timeout"
        assert len(slow.requests) <= 3
    services.shell("from monitoring.models import Channel; Channel.objects.all().delete()")


def test_the_services_stop_cleanly_while_the_broker_is_down(services: Services) -> None:
    services.manage("cluster", "stop")
    log = services.log("services")
    log.unlink(missing_ok=True)
    services.start("services")
    services.wait_for(lambda: "Cannot connect" in log.read_text(), "the worker tries to connect")
    services.terminate("services")
    assert services.wait_for_exit("services") == 0


@pytest.mark.parametrize(("mode", "name"), [("processes", "services"), ("threads", "web")])
def test_a_hung_process_is_replaced_and_runs_operations(
    tmp_path: Path, migrated: Path, mode: str, name: str
) -> None:
    with closing(start_stack(tmp_path, migrated, MQ_NODES="1", MQ_CONSOLE_MODE=mode)) as stack:

        def has_sent_heartbeats() -> bool:
            return bool(stack.rows("select 1 from monitoring_heartbeat where name = 'checks'"))

        stack.cluster.wait_for(has_sent_heartbeats, "the rules are evaluated", WAIT_TIMEOUT_S)
        pid = stack.pid(name)
        os.kill(pid, signal.SIGSTOP)
        stack.wait_for_restart(name, pid)
        assert f"{name} has sent no heartbeat for 20 s; killing it" in stack.run.output_path.read_text()
        assert Path(f"/proc/{stack.pid(name)}/oom_score_adj").read_text() == "1000\n"
        assert stack.wait_until_finished(stack.start_operation("backups/new/"))["state"] == "done"

        stack.run.interrupt()
        assert "Cannot send STOPPING" not in (stack.home / "logs" / f"{name}.log").read_text()


def test_pages_checks_and_metrics_do_not_wait_for_backups(tmp_path: Path, migrated: Path) -> None:
    with closing(start_stack(tmp_path, migrated, MQ_CHECK_PERIOD="1")) as stack:
        fill(stack, "orders", body=bytes(1000))
        with stack.paused("services"):  # This also shows that no page waits for that process.
            backup = stack.start_operation("backups/new/")
            stack.set_rate_limit(backup, 1000)
        stack.cluster.wait_for(lambda: stack.operation(backup)["lease"], "the backup starts")
        assert f".{stack.pid('services'):x}." in stack.operation(backup)["lease"]

        for query in (
            "select at from monitoring_heartbeat where name = 'checks'",
            "select at from monitoring_latestvalues where kind = 'cluster'",
        ):
            wait_for_change(stack, query)
            wait_for_change(stack, query)
        assert "orders" in stack.session.get("/clusters/local/queues/")
        assert stack.operation(backup)["state"] == "running"
        stack.session.post(f"/clusters/local/operations/{backup}/control/", command="cancel")
        assert stack.wait_until_finished(backup)["state"] == "cancelled"
