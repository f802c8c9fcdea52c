"""Erlang arguments, node names and Kubernetes peer discovery, as deployments of RabbitMQ's image set them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.containers.podman import Container, Podman
from tests.containers.test_image import NODE_ONLY, READY, api, curl
from tests.timeouts import until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _remove_containers(podman: Podman) -> Iterator[None]:
    yield
    podman.remove_containers()


def is_ready(pod: Container) -> bool:
    return pod.exec("mqconsole", "cluster", "health", "ready", check=False).returncode == 0


def mount(path: Path, text: str) -> str:
    path.write_text(text)
    path.chmod(0o644)
    return f"--volume={path}:/etc/rabbitmq/{path.name}:ro"


def test_enabled_plugins_open_the_ports_of_mqtt_and_stomp(podman: Podman, image: str, tmp_path: Path) -> None:
    plugins = mount(
        tmp_path / "enabled_plugins", "[rabbitmq_management,rabbitmq_web_mqtt,rabbitmq_web_stomp]."
    )
    derived = podman.derive(
        image, "derived", "RUN rabbitmq-plugins enable rabbitmq_web_mqtt rabbitmq_web_stomp"
    )
    for name, source, options in (("mounted", image, [plugins]), ("derived", derived, [])):
        broker = podman.start(name, source, *NODE_ONLY, options=options)
        broker.wait_for_log(READY)
        for port in (1883, 61613):
            broker.exec("nc", "-z", broker.address(), str(port))
        for port in (15674, 15675):
            assert curl(podman, f"http://{broker.address()}:{port}/ws")[0] == 400


def test_erlang_arguments_and_node_name(podman: Podman, image: str, tmp_path: Path) -> None:
    definitions = {
        "users": [{"name": "app", "password": "secret", "tags": "administrator"}],
        "permissions": [{"user": "app", "vhost": "/", "configure": ".*", "write": ".*", "read": ".*"}],
        "queues": [{"name": "jobs", "vhost": "/", "durable": True, "arguments": {"x-queue-type": "quorum"}}],
    }
    name = "hare@shop"
    env = {
        "RABBITMQ_NODENAME": name,
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 2 -rabbit log_levels [{default,error}] disk_free_limit 1234 "
        '-rabbitmq_management path_prefix "/mq" load_definitions "/etc/rabbitmq/definitions.json"',
    }
    options = [mount(tmp_path / "definitions.json", json.dumps(definitions))]
    broker = podman.start("broker", image, *NODE_ONLY, env=env, options=options)
    broker.wait_for_log(READY)
    origin = f"http://{broker.address()}"

    def get(path: str) -> str:
        status, body = curl(podman, f"{origin}:15672/mq/api/{path}", "--user", "app:secret")
        assert status == 200, body
        return body

    node = json.loads(get(f"nodes/{name}?memory=true"))
    assert node["name"] == name
    assert node["disk_free_limit"] == 1234
    assert "rss" in get(f"nodes/{name}/memory")
    assert "ok" in get(f"healthchecks/node/{name}")
    commands = (f"-n {name} cluster_status", "-n hare list_queues leader members")
    for output in (
        *map(
            get, ("overview", "vhosts", "queues?page=1", "queues/%2F/jobs", "queues/quorum/%2F/jobs/status")
        ),
        *(broker.exec("rabbitmqctl", *command.split()).stdout for command in commands),
        curl(podman, f"{origin}:15692/metrics")[1],
    ):
        assert name in output
        assert "node1" not in output


@pytest.mark.parametrize(
    ("setting", "domain"),
    [("target_cluster_size_hint = 3", ".nodes.shop"), ("k8s.hostname_suffix = .nodes.shop.svc", "")],
    ids=["operator", "chart"],
)
def test_pods_form_one_cluster(podman: Podman, image: str, tmp_path: Path, setting: str, domain: str) -> None:
    settings = (
        "peer_discovery_backend = rabbit_peer_discovery_k8s",
        "k8s.host = kubernetes.default",
        setting,
    )
    volume = mount(tmp_path / "rabbitmq.conf", "".join(f"cluster_formation.{line}\n" for line in settings))
    names = [f"rabbit@mq-{ordinal}{domain}" for ordinal in range(3)]

    def start(ordinal: int) -> Container:
        pod = f"mq-{ordinal}"
        env = {
            "RABBITMQ_NODENAME": names[ordinal] if domain else "",
            "RABBITMQ_ERLANG_COOKIE": "a-cookie-for-this-test",
            "RABBITMQ_DEFAULT_USER": "app",
            "RABBITMQ_DEFAULT_PASS": "secret",
        }
        aliases = [f"--network-alias={prefix}nodes.shop.svc" for prefix in ("", f"{pod}.")]
        return podman.start(pod, image, *NODE_ONLY, env=env, options=[volume, f"--hostname={pod}", *aliases])

    def wait_for_all_nodes(pod: Container) -> None:
        pod.wait_for_log(READY)
        until(
            lambda: [node["name"] for node in api(pod, "nodes", "app:secret") if node["running"]] == names,
            f"{pod.name} lists all nodes",
        )

    second = start(1)
    second.wait_for_log("waiting for")
    first = start(0)
    third = start(2)
    for pod in (first, second, third):
        wait_for_all_nodes(pod)
    assert names[2] in first.exec("rabbitmqctl", "-n", names[2], "status").stdout
    for pod in (second, third):
        until(partial(is_ready, pod), f"{pod.name} votes")

    first.remove()
    without_volume = start(0)
    without_volume.wait_for_log("joined the cluster")
