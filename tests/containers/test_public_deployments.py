"""Forms that public Compose files use with RabbitMQ's image. See docs/getting-started/containers.md."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from tests.containers.podman import Container, Podman
from tests.containers.test_image import NODE_ONLY, READY
from tests.timeouts import until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _remove_containers(podman: Podman) -> Iterator[None]:
    yield
    podman.remove_containers()


def test_roots_cookie_is_readable_and_alpine_health_checks_work(
    podman: Podman, image: str, tmp_path: Path
) -> None:
    (tmp_path / ".erlang.cookie").touch(mode=0o400)
    broker = podman.start("broker", image, *NODE_ONLY, options=[f"--volume={tmp_path}:/var/lib/rabbitmq"])
    broker.wait_for_log(READY)
    broker.exec("cat", "/var/lib/rabbitmq/.erlang.cookie", user="rabbitmq")
    broker.exec("nc", "-z", "localhost", "5672")
    broker.exec("wget", "--no-proxy", "-q", "--spider", "http://localhost:15672/")


def test_an_init_container_with_the_brokers_network_and_volume_runs_rabbitmqctl(
    podman: Podman, image: str
) -> None:
    options = ["--volume=data:/var/lib/rabbitmq"]
    broker = podman.start("broker", image, *NODE_ONLY, options=options)
    broker.wait_for_log(READY)
    job = podman.start(
        "job", image, "rabbitmqctl", "add_vhost", "shop", options=options, network="container:broker"
    )
    assert job.wait() == 0, job.logs()
    job.remove()
    assert "shop" in broker.exec("rabbitmqctl", "list_vhosts").stdout


@pytest.mark.parametrize("last_line", ['exec "$@"', 'exec bash /original.sh "$@"', 'exec gosu rabbitmq "$@"'])
def test_a_replaced_entry_point_starts_the_broker(podman: Podman, image: str, last_line: str) -> None:
    path = "/usr/local/bin/docker-entrypoint.sh"
    instructions = f"RUN cp {path} /original.sh && printf '%s\\n' '#!/bin/sh' '{last_line}' >{path}"
    derived = podman.derive(image, "replaced", instructions)
    podman.start("broker", derived, env={"MQ_CONSOLE_MODE": "off"}).wait_for_log(READY)


@pytest.mark.parametrize("options", [[], ["--user=100:101"]])
def test_private_files_of_the_alpine_user_are_read(
    podman: Podman, image: str, tmp_path: Path, options: list[str]
) -> None:
    files = {
        "/var/lib/rabbitmq/.erlang.cookie": "cookie",
        "/etc/rabbitmq/rabbitmq.conf": "load_definitions = /srv/definitions.json",
        "/srv/definitions.json": json.dumps({"vhosts": [{"name": "shop"}]}),
    }
    mounts = []
    for target, text in files.items():
        source = tmp_path / Path(target).name
        source.write_text(text)
        source.chmod(0o400)
        os.chown(source, 100, 101)
        mounts.append(f"--volume={source}:{target}:ro")
    broker = podman.start("broker", image, *NODE_ONLY, options=[*options, *mounts])
    broker.wait_for_log(READY)
    assert "shop" in broker.exec("rabbitmqctl", "list_vhosts").stdout
    assert "the Erlang cookie has fewer than 16 characters" in broker.logs()


def start_listed(
    podman: Podman, image: str, name: str, hosts: list[str], command: Sequence[str] = NODE_ONLY
) -> Container:
    nodes = ",".join(f"rabbit@{host}" for host in hosts)
    arguments = f"-setcookie short -rabbit cluster_nodes {{[{nodes}],disc}}"
    env = {"RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": arguments}
    return podman.start(name, image, *command, env=env, options=[f"--hostname={name}"])


def test_a_list_of_the_first_node_forms_one_cluster_even_if_that_node_loses_its_volume(
    podman: Podman, image: str
) -> None:
    first = start_listed(podman, image, "first", ["first"])
    first.wait_for_log(READY)
    first.exec("rabbitmqadmin", "declare", "queue", "name=orders")
    second, _ = (start_listed(podman, image, name, ["first"]) for name in ("second", "third"))

    def has_three_voters() -> bool:
        status = second.exec("rabbitmq-queues", "quorum_status", "orders", check=False).stdout
        # Until the leader's first report, a node lists every running replica as a follower.
        return "leader" in status and status.count("follower") == 2

    until(has_three_voters, "the queue has three voting replicas")
    first.exec("rabbitmq-upgrade", "await_online_quorum_plus_one")  # The metadata needs them too.
    first.remove()
    first = start_listed(podman, image, "first", ["first"])
    # If no member contacts it in time, it starts alone, and a member then makes it join.
    until(lambda: "orders" in first.exec("rabbitmqctl", "list_queues", check=False).stdout, "it has joined")


def test_every_node_of_a_cluster_serves_the_console(podman: Podman, image: str) -> None:
    hosts = ["first", "second", "third"]
    nodes = [start_listed(podman, image, name, hosts, command=()) for name in hosts]
    request = ("wget", "--no-proxy", "-qO-", "http://127.0.0.1:15672/login/")
    until(lambda: sum("only nodes run here" in node.logs() for node in nodes) == 2, "one console is left")
    until(
        lambda: all("csrfmiddlewaretoken" in node.exec(*request, check=False).stdout for node in nodes),
        "every management port shows the sign-in form",
    )


def test_a_node_that_waits_for_its_peers_passes_ping_but_serves_no_clients(
    podman: Podman, image: str
) -> None:
    first = start_listed(podman, image, "first", ["second"])
    until(lambda: first.exec("rabbitmq-diagnostics", "ping", check=False).returncode == 0, "ping succeeds")
    assert "waiting for second" in first.exec("rabbitmqctl", "status").stdout
    assert first.exec("rabbitmq-diagnostics", "check_running", check=False).returncode != 0
    start_listed(podman, image, "second", ["first"])
    first.wait_for_log("founded a new cluster of first, second")


def test_the_console_reports_weak_credentials(podman: Podman, image: str) -> None:
    broker = podman.start(
        "broker", image, env={"RABBITMQ_ERLANG_COOKIE": "short", "MQ_METRICS_ALLOWED": "127.0.0.1/32"}
    )

    def wait_for_values(**expected: int) -> None:
        def has_values() -> bool:
            text = broker.exec(
                "wget", "--no-proxy", "-qO-", "http://127.0.0.1:8000/metrics", check=False
            ).stdout
            return all(
                re.search(rf"(?m)^mqconsole_{name}\S* {value}\b", text) for name, value in expected.items()
            )

        until(has_values, f"the metrics are {expected}")

    wait_for_values(remote_guest=1, weak_cookie=1)
    broker.exec("rabbitmqctl", "change_password", "guest", "another password")
    wait_for_values(remote_guest=0)
