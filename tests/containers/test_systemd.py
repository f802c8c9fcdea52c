"""The units in ``deploy/systemd``, installed under a real systemd as in docs/guides/production.md."""

from __future__ import annotations

import json
import re
import textwrap
from collections.abc import Iterator
from functools import partial
from typing import Final

import pytest

from mqconsole.paths import SOURCE_ROOT
from tests.containers import images
from tests.containers.podman import Container, Podman
from tests.containers.traffic import Traffic
from tests.timeouts import until

pytestmark = pytest.mark.slow

HOSTS: Final = ("mq1", "mq2", "mq3")
PYTHON_VOLUMES: Final = ("--volume=environment:/usr/local", "--volume=interpreter:/opt/python3.15")
UNIT: Final = "mqconsole-cluster"
FORMER_UNITS: Final = "mqconsole-worker mqconsole-beat mqconsole-collector mqconsole-watcher"
AS_SERVICE: Final = "set -a; . /etc/mqconsole/env; runuser -u mqconsole -- mqconsole"


def documented_steps(heading: str) -> list[str]:
    """Return the shell blocks of a section, without the lines that the stand-in image replaces."""
    section = (
        (SOURCE_ROOT / "docs/guides/production.md").read_text().split(f"## {heading}\n")[1].split("\n## ")[0]
    )
    blocks = map(textwrap.dedent, re.findall(r"```sh\n(.*?) *```", section, re.S))
    return [re.sub(r"^(apt-get|git clone) .*", "", block, flags=re.M) for block in blocks]


def shell(machine: Container, script: str) -> str:
    return machine.exec("sh", "-ec", script).stdout


def succeeds(machine: Container, script: str) -> bool:
    return machine.exec("sh", "-ec", script, check=False).returncode == 0


def boot(podman: Podman, name: str) -> Container:
    mounts = [f"--volume={SOURCE_ROOT / path}:/opt/mqconsole/{path}:ro" for path in ("deploy", "manage.py")]
    # The units' sandboxes need mount namespaces.
    options = [
        "--systemd=always",
        "--cap-add=SYS_ADMIN",
        *(f"{volume}:ro" for volume in PYTHON_VOLUMES),
        *mounts,
    ]
    # With cgroup v1, systemd would create a host-wide hierarchy for every unused controller in this file.
    options.append("--security-opt=mask=/proc/cgroups")
    machine = podman.start(name, images.stand_in("systemd"), options=options)
    until(partial(succeeds, machine, "systemctl is-system-running"), f"{name} has booted")
    return machine


@pytest.fixture(scope="module")
def _python_volume(podman: Podman, image: str) -> None:
    podman.run("run", "--rm", "--user=0", "--network=none", *PYTHON_VOLUMES, image, "true")


@pytest.fixture(autouse=True)
def _machines(podman: Podman, _python_volume: None) -> Iterator[None]:
    yield
    for name in podman.output("ps", "--format={{.Names}}").split():
        print(
            Container(podman, name).exec("journalctl", "--lines=80", "--unit=mqconsole-*", check=False).stdout
        )
    podman.run("rm", "--all", "--force", "--time=0")


def test_node_only_machines(podman: Podman, image: str) -> None:
    install, create_secrets, start, check = documented_steps("Run a node-only machine with systemd")
    machines = first, second, third = [boot(podman, host) for host in HOSTS]
    for machine in machines:
        shell(machine, install)
        shell(
            machine, f"sed -i 's/.example.org//g; s/^MQ_HOST=.*/MQ_HOST={machine.name}/' /etc/mqconsole/env"
        )
    shell(first, create_secrets)
    for name in ("join-secret", "broker-password"):
        secret = shell(first, f"cat /etc/mqconsole/{name}").strip()
        for machine in (second, third):
            shell(machine, f"umask 077; echo {secret} > /etc/mqconsole/{name}")
    for machine in machines:
        shell(machine, start)
    for machine in machines:
        until(partial(succeeds, machine, check), f"{machine.name} is ready")
    traffic = Traffic(podman, image, HOSTS, "app", secret)
    traffic.wait_for_progress()

    # The second machine must not stop before the third is back.
    shell(third, f"systemctl stop {UNIT}")
    shell(second, f"systemctl restart --no-block {UNIT}")
    until(partial(succeeds, second, f"journalctl -u {UNIT} | grep 'waiting for the other'"), "the hook waits")
    traffic.wait_for_progress()
    assert succeeds(second, check)
    shell(third, f"systemctl start {UNIT}")
    until(partial(succeeds, second, f"systemctl is-active {UNIT}; {check}"), "mq2 has restarted")
    assert "ready to stop" in shell(second, f"journalctl -u {UNIT}")

    shell(first, f"systemctl kill --signal=KILL --kill-whom=main {UNIT}")
    has_restarted = f"systemctl show {UNIT} | grep NRestarts=1; {check}"
    until(partial(succeeds, first, has_restarted), "mq1 has restarted")

    def node_states() -> list[str]:
        return [
            node["state"] for node in json.loads(shell(first, f"{AS_SERVICE} cluster status --json"))["nodes"]
        ]

    until(lambda: node_states() == ["running"] * 3, "all nodes run, and none is in maintenance mode")
    traffic.wait_for_progress()
    traffic.finish()


def assert_services_are_replaced(machine: Container) -> None:
    (replace_units,) = documented_steps("Replace the units of 1.0.0")
    show_pid = "systemctl show --value --property=MainPID mqconsole-services"
    for command in (
        f"systemctl restart {FORMER_UNITS}",
        replace_units,
        "systemctl kill --signal=STOP mqconsole-services",
    ):
        pid = shell(machine, show_pid).strip()
        shell(machine, command)
        is_replaced = f'test "$({show_pid})" != {pid}; systemctl is-active mqconsole-services'
        until(partial(succeeds, machine, is_replaced), f"the services restart after: {command}")
    assert "Watchdog timeout" in shell(machine, "journalctl -u mqconsole-services")


def test_console_machine(podman: Podman) -> None:
    create_user, create_database, create_env, copy_nginx, start, list_backups = documented_steps(
        "Install on Debian 12 with systemd"
    )
    machine = boot(podman, "console")
    # Some test machines have no user namespaces, which Debian's unit for Redis asks for.
    shell(
        machine, "sed -i /^PrivateUsers/d /lib/systemd/system/redis-server.service; systemctl daemon-reload"
    )
    shell(machine, "systemctl start nginx postgresql redis-server")
    until(partial(succeeds, machine, "pg_isready"), "PostgreSQL is ready")
    shell(machine, create_user + create_database + create_env + copy_nginx)
    shell(
        machine,
        """
        sed -i "/^MQ_\\(SECRET\\|BACKUP\\)_KEY=/s/$/$(openssl rand -hex 32)/" /etc/mqconsole/env
        mkdir /etc/ssl/mqconsole && cd /etc/ssl/mqconsole
        openssl req -x509 -newkey ed25519 -nodes -subj /CN=mq.example.org -keyout privkey.pem -out fullchain.pem
        echo 127.0.0.1 mq.example.org >> /etc/hosts
        """,
    )
    shell(machine, start)
    request = "import urllib.request as r; r.urlopen('https://mq.example.org/readyz')"
    is_ready = f'SSL_CERT_FILE=/etc/ssl/mqconsole/fullchain.pem python -c "{request}"'
    until(partial(succeeds, machine, is_ready), "the console is ready")
    shell(machine, f"{AS_SERVICE} backup create --no-messages")
    open_shell, commands = list_backups.split("\n", 1)
    assert "local-" in shell(machine, f"{open_shell} <<'END'\n{commands}END")
    shell(machine, f"{AS_SERVICE} check --deploy --fail-level WARNING")
    assert "NOAUTH" in shell(machine, "redis-cli ping 2>&1 || true")

    (migrate_and_restart,) = documented_steps("Upgrade")
    shell(machine, f"systemctl stop {UNIT}; systemctl start {UNIT}")
    assert "No migrations to apply" in shell(machine, migrate_and_restart)
    answers = "python -c \"import socket; socket.create_connection(('127.0.0.1', 8000))\""
    until(partial(succeeds, machine, answers), "the first web process answers")
    shell(machine, "systemctl restart mqconsole-web@8001")
    until(partial(succeeds, machine, is_ready), "the console is ready again")

    shipped = {path.stem.rstrip("@") for path in (SOURCE_ROOT / "deploy" / "systemd").glob("*.service")}
    shell(machine, f"systemctl enable --now {FORMER_UNITS}")
    units = json.loads(shell(machine, "systemctl list-units --all --output=json 'mqconsole-*'"))
    assert {re.split("[@.]", unit["unit"])[0] for unit in units} == shipped
    assert {unit["active"] for unit in units} == {"active"}
    assert set(shell(machine, "systemctl show --value --property=NRestarts 'mqconsole-*'").split()) == {"0"}
    assert not shell(machine, "systemd-analyze verify --man=no /etc/systemd/system/mqconsole-*.service 2>&1")
    assert_services_are_replaced(machine)
    shell(machine, "systemctl stop 'mqconsole-*'")
    assert not shell(machine, "systemctl list-units --failed --no-legend")
