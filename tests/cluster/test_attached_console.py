"""``mqconsole console run``: two consoles with one PostgreSQL database, on machines without nodes.

The tests share one installation and run in order. The last ones take the cluster apart.
"""

from __future__ import annotations

import json
import re
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, Final

import psycopg
import pytest
from celery import Celery

from brokers.adapters.amqp.client import AmqpClient
from brokers.adapters.embedded.cluster import EmbeddedCluster
from brokers.domain.errors import ClusterError
from brokers.embedded.engine import machine_keys
from brokers.embedded.engine.config import ClusterConfig
from brokers.embedded.engine.control import auth
from brokers.embedded.engine.control.client import ControlClient, client_tls, endpoints_of
from brokers.embedded.engine.control.protocol import ControlError
from brokers.embedded.engine.core.metadata.authorization import CONSOLE_USER
from brokers.embedded.supervisor import amqp_tunnel, task_broker
from brokers.embedded.supervisor.child import terminate_with_parent
from tests.cluster.machines import Machines, require_namespaces
from tests.cluster.stack import ADMIN, WebSession
from tests.prerequisites import skip_loudly
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow

POSTGRES: Final = max(Path("/usr/lib/postgresql").glob("*/bin/postgres"), default=None)
CONSOLE_URL: Final = "http://localhost:8000"
RUN: Final = ("manage.py", "console", "run")


class Installation:
    """Three machines with one node each, two with a console, and PostgreSQL on a Unix socket."""

    def __init__(self, machines: Machines, folder: Path, database_dir: Path) -> None:
        self.nodes = machines.all[:3]
        self.consoles = machines.all[3:]
        self.database_dir = database_dir
        self.database_url = f"postgres://postgres@{str(database_dir).replace('/', '%2F')}/postgres"
        (folder / "join-secret").write_text("a join secret for tests alone")
        for machine in machines.all:
            machine.settings = {
                "MQ_PEERS": ",".join(node.address for node in self.nodes),
                "MQ_JOIN_SECRET_FILE": str(folder / "join-secret"),
            }
        for console in self.consoles:
            console.settings |= {
                "DATABASE_URL": self.database_url,
                "MQ_SECRET_KEY": "a secret key for tests alone, which is long enough for Django",
                "MQ_ADMIN_PASSWORD": ADMIN[1],
                "MQ_BACKUPS": str(folder / "backups"),
            }
        self.console = self.consoles[0]

    @property
    def config(self) -> ClusterConfig:
        return ClusterConfig.load(self.console.home)

    def start_cluster(self) -> None:
        for machine in self.nodes:
            machine.start("manage.py", "cluster", "run", MQ_HOST=machine.address)
        for machine in self.nodes:
            machine.wait_for("the cluster is ready")

    def start_database(self, stack: ExitStack) -> None:
        assert POSTGRES is not None
        shutil.chown(self.database_dir, "postgres")
        options: dict[str, Any] = {"user": "postgres", "cwd": "/", "stdout": subprocess.DEVNULL}
        subprocess.run(
            [POSTGRES.with_name("initdb"), "-N", "-A", "trust", self.database_dir], check=True, **options
        )
        server = subprocess.Popen(
            [POSTGRES, "-F", "-h", "", "-D", self.database_dir, "-k", self.database_dir],
            preexec_fn=terminate_with_parent(),
            **options,
        )
        stack.callback(server.wait, WAIT_TIMEOUT_S)
        stack.callback(server.send_signal, 3)  # SIGQUIT does not wait for clients.

    def audited_kinds(self) -> list[str]:
        with psycopg.connect(self.database_url) as database:
            return [kind for (kind,) in database.execute("SELECT kind FROM audit_event")]

    def send_task(self, name: str) -> None:
        with (
            self.console.inside(),
            Celery(broker=task_broker.broker_url(self.console.home), set_as_current=False) as app,
        ):
            app.conf.update(
                task_default_queue="mqconsole", broker_transport_options={"confirm_publish": True}
            )
            app.send_task(name)


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    """Start everything in the least convenient order: the consoles first, and their database last."""
    require_namespaces()
    if POSTGRES is None:
        skip_loudly("not installed: apt-get install postgresql")
    folder = tmp_path_factory.mktemp("attached")
    with ExitStack() as stack:
        database_dir = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        started = Installation(stack.enter_context(Machines(folder, 5)), folder, database_dir)
        for console in started.consoles:
            console.start(*RUN)
        for console in started.consoles:
            console.wait_for("waiting for the cluster")
        started.console.stop()
        started.console.wait_for("stopped")
        started.console.start(*RUN)
        started.start_cluster()
        for console in started.consoles:
            console.wait_for("waiting for the database")
        started.start_database(stack)
        for console in started.consoles:
            console.wait_for("Ctrl-C")
        until(lambda: len(started.config.nodes) == 3, "the console knows all members")
        yield started


def succeeds(action: Callable[[], object]) -> bool:
    try:
        action()
    except ClusterError, ControlError:
        return False
    return True


def log_in(connection: socket.socket, user: str, password: str) -> None:
    with closing(AmqpClient(connection, "a node")) as client:
        client.open(user, password, "/", "")


def test_commands_work_without_local_nodes(installation: Installation) -> None:
    console = installation.console
    status = json.loads(console.manage("cluster", "status", "--json"))
    assert [node["state"] for node in status["nodes"]] == ["running"] * 3
    ctl = console.command("-m", "mqconsole", "ctl", "list_users")
    assert "guest" in subprocess.check_output(ctl, env=console.environment(), text=True)
    with pytest.raises(AssertionError, match="belongs to a console without nodes"):
        console.manage("cluster", "rotate", "secret")


def test_a_backup_is_verified_on_the_other_console(installation: Installation) -> None:
    first, second = installation.consoles
    first.manage("backup", "create")
    (manifest,) = Path(first.settings["MQ_BACKUPS"]).glob("*/manifest.json")
    second.manage("backup", "verify", manifest.parent.name)


def test_the_nodes_page_restarts_a_node_but_cannot_add_one(installation: Installation) -> None:
    path = "/clusters/local/nodes/"
    with installation.console.inside():
        session = WebSession(CONSOLE_URL, *ADMIN)
        assert "start another container or machine" in session.get(path)
        adapter = EmbeddedCluster(installation.console.home)

        def running_pids() -> set[int | None]:
            return {node.pid for node in adapter.status().nodes if node.running}

        before = running_pids()
        plan = re.search(r'name="fingerprint" value="(\w+)"', session.get(f"{path}node3/restart/"))
        assert plan is not None
        session.post(f"{path}node3/restart/", fingerprint=plan[1], reason="a test", typed="node3")
        until(lambda: len(running_pids() - before) == 1, "a worker has restarted node3")


def test_only_the_console_user_can_use_the_tunnel_and_it_can_use_nothing_else(
    installation: Installation,
) -> None:
    home = installation.console.home
    password = installation.config.console_password()
    with installation.console.inside():
        log_in(amqp_tunnel.connect(home, "node1"), CONSOLE_USER, password)
        ControlClient.from_config(installation.config).call("set_user", {"name": "app", "password": "app"})
        ControlClient.from_config(installation.config).call(
            "set_permissions", {"user": "app", "vhost": "/", "configure": "", "write": "", "read": ""}
        )
        node = installation.config.node("node1")
        until(
            lambda: succeeds(lambda: log_in(socket.create_connection((node.host, node.amqp)), "app", "app")),
            "an application can log in on the AMQP port",
        )
        for login in (("guest", "guest"), ("app", "app"), (CONSOLE_USER, "wrong")):
            with pytest.raises(ClusterError, match="ACCESS_REFUSED"):
                log_in(amqp_tunnel.connect(home, "node1"), *login)
        with pytest.raises(ClusterError, match="ACCESS_REFUSED"):
            log_in(socket.create_connection((node.host, node.amqp)), CONSOLE_USER, password)


@pytest.mark.parametrize(
    ("role", "has_key"), [(auth.PEER, True), (auth.TUNNEL, False), (auth.CONTROL, False)]
)
def test_the_cluster_port_rejects(installation: Installation, role: str, has_key: bool) -> None:
    config = installation.config
    node = config.node("node1")
    tls = client_tls(config)
    assert tls is not None
    handshake = auth.ClientHandshake(config.secret() if has_key else bytes(32), role)
    with (
        installation.console.inside(),
        tls.wrap_socket(socket.create_connection((node.host, node.peer), WAIT_TIMEOUT_S)) as connection,
        connection.makefile("rb") as lines,
    ):
        connection.sendall(handshake.answer(lines.readline()))
        with pytest.raises(ControlError, match="does not know this cluster's secret"):
            handshake.finish(lines.readline())


def test_the_console_holds_no_secret_of_a_member_and_cannot_obtain_one(installation: Installation) -> None:
    config = installation.config
    member = ClusterConfig.load(installation.nodes[0].home)
    stored = b"".join(path.read_bytes() for path in config.folder.rglob("*") if path.is_file())
    assert member.secret().hex().encode() not in stored
    assert member.console_password().encode() not in stored
    assert b"PRIVATE KEY" not in stored
    with installation.console.inside():
        for method in ("attach", "join", "rotation_begin"):
            with pytest.raises(ControlError, match="an attached console may not call"):
                ControlClient.from_config(config).call(method)
        other_certificate = machine_keys.certificate_in(machine_keys.generate())
        with pytest.raises(ControlError, match="no node responded"):
            ControlClient(
                endpoints_of(config), config.secret(), machine_keys.pinning_client((other_certificate,))
            ).call("ping")


@pytest.mark.parametrize("credential", ["secret", "certificates"])
def test_the_console_has_the_new_credentials_when_a_rotation_ends(
    installation: Installation, credential: str
) -> None:
    old_client = ControlClient.from_config(installation.config)
    installation.nodes[1].manage("cluster", "rotate", credential)
    with installation.console.inside():
        assert not succeeds(lambda: old_client.call("ping"))
        for node in installation.config.nodes:
            ControlClient.from_config(installation.config).call("ping", node=node.name)
        EmbeddedCluster(installation.console.home).connector()().close()


def test_the_worker_fails_over_and_audits_the_nodes_reports(installation: Installation) -> None:
    console = installation.console
    first, *others = installation.nodes

    def change_routes(action: str) -> None:
        for other in others:
            subprocess.run(
                ["ip", "-n", console.namespace, "route", action, "unreachable", other.address], check=True
            )

    def count_workers() -> int:
        with console.inside():
            return EmbeddedCluster(console.home).queue("amq.console", "mqconsole").consumers or 0

    for machine in installation.consoles:
        machine.halt()
    until(lambda: count_workers() == 0, "the old workers are gone")
    console.destroy()
    change_routes("add")  # The new worker can only connect to the first node.
    console.start(*RUN)
    console.wait_for("Ctrl-C")
    until(count_workers, "the new worker consumes")
    change_routes("delete")
    first.halt()
    with console.inside():
        until(
            lambda: succeeds(lambda: EmbeddedCluster(console.home).connector()().close()),
            "a node accepts logins",
        )
    installation.nodes[1].manage("cluster", "invite")
    installation.send_task("mqconsole.audit.tasks.export_audit_head")
    until(
        lambda: "machines.invited" in installation.audited_kinds(),
        "the worker has imported the reports",
    )
    until(
        lambda: installation.audited_kinds().count("credentials.rotation-finished") == 3,
        "all rotations are audited",
    )


def test_only_one_console_may_use_sqlite(installation: Installation) -> None:
    with installation.console.inside():
        ControlClient.from_config(installation.config).call("set_console_host", {"host": "the-owner"})
    installation.consoles[1].start(*RUN, DATABASE_URL="")
    with pytest.raises(AssertionError, match="runs on the-owner, and only one console can use SQLite"):
        installation.consoles[1].wait_for("Ctrl-C")


def test_a_new_console_starts_without_a_majority_and_shows_it(installation: Installation) -> None:
    installation.console.halt()
    installation.nodes[1].halt()
    console = installation.consoles[1]
    console.destroy()
    console.start(*RUN)
    console.wait_for("Ctrl-C")
    with console.inside():
        session = WebSession(CONSOLE_URL, *ADMIN)
        until(
            lambda: "1 of 3 nodes running" in session.get("/clusters/local/nodes/"),
            "the page shows the outage",
        )
