"""The HTTP backend receives the same requests as from RabbitMQ, and clients get the same errors.

Differences that internal users have too are left out: the check of a passive declaration, the name of the
permission in an AMQP error, and the text of a 401 response.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import httpx
import pika
import pytest

from tests.auth_service import PASSWORD, AuthService, auth_service, path_settings
from tests.bench.rabbitmq import REFERENCE, RabbitCluster
from tests.cluster.conftest import make_cluster
from tests.cluster.management_api import management_api
from tests.cluster.test_rabbitmq_conf import MakeCluster, configure
from tests.peers.clients import require_rabbitmq
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

__all__ = ["make_cluster"]

OPERATIONS: dict[str, Callable[[Any], object]] = {
    "declare": lambda channel: channel.queue_declare("q", durable=True),
    "server-named": lambda channel: channel.queue_declare("", exclusive=True),
    "exchange": lambda channel: channel.exchange_declare("é &=+"),
    "bind": lambda channel: channel.queue_bind("q", "amq.topic", "a.#"),
    "publish": lambda channel: channel.basic_publish("", "q", b""),
    "topic": lambda channel: channel.basic_publish("amq.topic", "a.b", b""),
    "get": lambda channel: channel.basic_get("q"),
    "consume": lambda channel: channel.basic_consume("q", print),
    "purge": lambda channel: channel.queue_purge("q"),
    "denied declare": lambda channel: channel.queue_declare("forbidden"),
    "denied get": lambda channel: channel.basic_get("forbidden"),
    "denied topic": lambda channel: channel.basic_publish("amq.topic", "forbidden", b""),
}
MESSAGE = {"properties": {}, "routing_key": "q", "payload": "", "payload_encoding": "string"}
API_REQUESTS: list[tuple[str, str, object]] = [
    ("PUT", "vhosts/forbidden", {}),
    ("PUT", "users/both", {"password": PASSWORD, "tags": "monitoring"}),
    ("PUT", "queues/%2F/api", {"durable": True}),
    ("PUT", "queues/%2F/forbidden", {"durable": True}),
    ("PUT", "queues/forbidden/api", {"durable": True}),
    ("POST", "exchanges/%2F/amq.default/publish", MESSAGE),
    ("GET", "whoami", None),
]


def observe(service: AuthService, port: int, url: str) -> dict[str, object]:
    results: dict[str, object] = {}
    with httpx.Client(base_url=url, auth=("ada", PASSWORD), timeout=WAIT_TIMEOUT_S, trust_env=False) as api:
        for method, path, body in API_REQUESTS:
            response = api.request(method, path, json=body)
            results[path] = response.status_code, response.status_code == 200 and response.json()

    def run(
        name: str, operation: Callable[[Any], object], login: str = f"ada:{PASSWORD}", vhost: str = "%2F"
    ) -> None:
        service.requests.clear()
        try:
            with pika.BlockingConnection(
                pika.URLParameters(f"amqp://{login}@127.0.0.1:{port}/{vhost}")
            ) as client:
                channel = client.channel()
                channel.confirm_delivery()
                operation(channel)
        except pika.exceptions.AMQPError as error:
            text = str(error).replace(f"port={port}", "port=PORT")  # pika appends the broker's address.
            results[f"{name}: error"] = re.sub("(configure|write|read) access", "access", text)
        results[name] = [
            re.sub(r"amq\.gen-[\w-]+", "amq.gen", str(sorted(request.items())))
            for request in service.requests
        ]

    for name, operation in OPERATIONS.items():
        run(name, operation)
    run("wrong password", OPERATIONS["get"], "ada:wrong")
    run("denied vhost", OPERATIONS["get"], vhost="forbidden")
    run("separate backends", OPERATIONS["get"], f"both:{PASSWORD}")
    return results


@pytest.mark.parametrize("method", ["get", "post"])
def test_requests_and_errors_match_rabbitmq(make_cluster: MakeCluster, tmp_path: Path, method: str) -> None:
    class ConfiguredRabbit(RabbitCluster):
        def _configure(self, number: int) -> None:
            super()._configure(number)
            folder = self.home / f"rabbit{number}"
            (folder / "plugins").write_text("[rabbitmq_management,rabbitmq_auth_backend_http].")
            listener = (
                f"management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {httpx.URL(self.urls[0]).port}\n"
            )
            (folder / "rabbitmq.conf").write_text(settings + listener)

    require_rabbitmq(REFERENCE)
    with auth_service() as service:
        settings = (
            "auth_backends.1.authn = internal\nauth_backends.1.authz = http\nauth_backends.2 = http\n"
            f"auth_http.http_method = {method}\n{path_settings(service.url)}"
        )
        cluster = configure(make_cluster(1), settings).start()
        with management_api(cluster) as api:
            actual = observe(service, cluster.config.nodes[0].amqp, str(api.base_url))
        with ConfiguredRabbit(tmp_path / "rabbit", management=True) as rabbit:
            expected = observe(service, rabbit.ports[0], f"{rabbit.urls[0]}/api/")
    differences = [
        f"{name}: {actual.get(name)} != {expected.get(name)}"
        for name in actual | expected
        if actual.get(name) != expected.get(name)
    ]
    assert not differences, "\n".join(differences)
