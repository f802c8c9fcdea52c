"""Every output copes with the bytes that clients can put into names, keys, arguments and properties."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, unquote

import httpx
import pika
import pytest
from django.urls.converters import SlugConverter

from brokers.embedded.ctl.commands import COMMANDS_BY_TOOL
from brokers.embedded.ctl.output import FORMATTERS
from brokers.embedded.engine.core.amqp.table import Table, encode_table, short_string
from brokers.embedded.http_api.resources import ROUTES
from brokers.embedded.http_api.server.settings import Service, Settings
from tests.cluster.ctl.runner import Ctl
from tests.cluster.fuzz.target import OPERATIONS, Target
from tests.timeouts import WAIT_TIMEOUT_S
from tests.url_patterns import path_of, patterns

pytestmark = pytest.mark.slow

NAME: Final = "n\0\x1b\t\"'<%s{0}\u2028😀"
"""The names of resources must be UTF-8."""
RAW: Final = b"raw\xff\xed\xa0\x80\0\n"
TEXT: Final = RAW.decode("utf-8", "surrogateescape")
BINDING: Final = {
    "vhost": "shop",
    "source": NAME,
    "destination": NAME,
    "destination_type": "queue",
    "routing_key": TEXT,
}


@pytest.fixture(scope="module", autouse=True)
def client(target: Target) -> Iterator[None]:
    target.observe()
    table = {TEXT: TEXT}
    dead_lettering = {"x-dead-letter-exchange": NAME, "x-dead-letter-routing-key": TEXT}
    definitions = {
        "vhosts": [{"name": NAME, "description": TEXT, "tags": [TEXT]}],
        "users": [{"name": "app", "tags": [TEXT]}],
        "global_parameters": [{"name": NAME, "value": table}],
        "policies": [
            {
                "vhost": "shop",
                "name": NAME,
                "pattern": "^n",
                "definition": {"alternate-exchange": TEXT, "dead-letter-routing-key": TEXT},
            }
        ],
        "exchanges": [{"vhost": "shop", "name": NAME, "arguments": table}],
        "queues": [
            {"vhost": "shop", "name": NAME, "arguments": table},
            {"vhost": "shop", "name": "source", "arguments": dead_lettering},
        ],
        "bindings": [BINDING | {"arguments": table}],
    }
    response = target.send(target.management, "POST", "definitions", definitions)
    assert response.is_success, response.text
    properties = dict.fromkeys(("connection_name", "product", "version", TEXT), TEXT)
    with pytest.MonkeyPatch.context() as patch:
        # Pika would send bytes as a byte array, and not as a string.
        patch.setattr(pika.data, "encode_table", append_table)
        patch.setattr(pika.data, "encode_short_string", append_short_string)
        parameters = pika.ConnectionParameters(
            "127.0.0.1", target.node.amqp, "shop", heartbeat=0, client_properties=properties
        )
        with pika.BlockingConnection(parameters) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("declared", durable=True)
            death = {"queue": TEXT, "exchange": TEXT, "reason": TEXT, "routing-keys": [TEXT], "count": 1}
            headers = {**table, "x-death": [death], "task": TEXT}
            for _ in range(3):
                channel.basic_publish(NAME, RAW, RAW, pika.BasicProperties(RAW, RAW, headers, message_id=RAW))
            channel.basic_qos(prefetch_count=1)
            channel.basic_consume(NAME, lambda *_: None, consumer_tag=NAME, arguments=table)
            target.read_tails()
            yield


def append_table(pieces: list[bytes], table: Table | None) -> int:
    pieces.append(encode_table(table or {}))
    return len(pieces[-1])


def append_short_string(pieces: list[bytes], value: str | bytes) -> int:
    pieces.append(short_string(value) if isinstance(value, str) else bytes([len(value)]) + value)
    return len(pieces[-1])


def operate(target: Target, kind: str, params: dict[str, Any]) -> dict[str, Any]:
    response = target.send(target.rest, "POST", OPERATIONS, {"type": kind, "params": params})
    assert response.is_success, response.text
    operation = target.stack.wait_until_finished(response.json()["id"])
    assert operation["state"] == "done", operation["error"]
    return operation


@pytest.mark.parametrize("formatter", FORMATTERS)
def test_ctl(target: Target, formatter: str) -> None:
    listings = [
        name for name in COMMANDS_BY_TOOL["rabbitmqctl"] if name.startswith("list_") and "user_" not in name
    ]
    for command in (
        *listings,
        "list_queues arguments",
        "list_connections client_properties",
        "export_definitions -",
    ):
        result = Ctl(target.stack.home).run(f"{command} -p shop --formatter {formatter}")
        assert result.code == 0, result
        output = result.stdout.encode()
        if formatter == "json":
            json.loads(output)


def test_definitions_round_trip(target: Target, tmp_path: Path) -> None:
    ctl = Ctl(target.stack.home)
    before = tmp_path / "before.json"
    after = tmp_path / "after.json"
    ctl(f"export_definitions {before}")
    operate(target, "unbind", BINDING | {"arguments": {TEXT: TEXT}})
    ctl(f"import_definitions {before}")
    ctl(f"export_definitions {after}")
    for path in (before, after):
        assert TEXT in [binding["routing_key"] for binding in json.loads(path.read_text())["bindings"]]


@pytest.mark.parametrize(
    "section", ["vhosts", "users", "queues", "exchanges", "policies", "global_parameters"]
)
def test_resource_names_must_be_utf_8(target: Target, section: str) -> None:
    item = {"vhost": "shop", "name": TEXT, "pattern": "^x", "definition": {"max-length": 1}, "value": 1}
    assert "valid Unicode" in target.send(target.management, "POST", "definitions", {section: [item]}).text


def test_backup_and_export(target: Target, tmp_path: Path) -> None:
    backup = operate(target, "backup", {})["params"]["name"]
    operate(target, "verify", {"backup": backup})
    operate(target, "export", {"vhost": "shop", "name": NAME})
    target.command("export", "observer", "--output", str(tmp_path / "events"))
    assert (tmp_path / "events").read_text()
    target.command("audit", "export", "--csv")


def test_timeline(target: Target) -> None:
    query = "select text from brokers_event where subject = 'shop: declared'"
    target.stack.cluster.wait_for(lambda: target.stack.rows(query), "the declaration is on the timeline")


def test_management_api_and_prometheus(target: Target) -> None:
    for route in ROUTES:
        if route.method == "GET":
            segments = (
                quote(NAME) if part[0] == "{" and part != "{vhost}" else part for part in route.segments
            )
            target.send(target.management, "GET", "/".join(segments).format(vhost="shop"))
    get = {"count": 100, "ackmode": "ack_requeue_true", "encoding": "auto"}
    for queue in (f"shop/{quote(NAME)}", "shop/observer", "%2F/observer"):
        assert target.send(target.management, "POST", f"queues/{queue}/get", get).raise_for_status().json()
    port = Settings.parse({}, "127.0.0.1").port(target.stack.cluster.config, target.node, Service.PROMETHEUS)
    for server in (f"http://127.0.0.1:{port}", target.stack.url):
        for path in ("", "/per-object", "/detailed?family=connection_metrics&family=queue_metrics"):
            target.send(target.rest, "GET", f"{server}/metrics{path}").raise_for_status()
    target.check()


def test_console_pages_and_rest_api(target: Target) -> None:
    names = {"cluster": "local", "vhost": "shop", "name": NAME, "user": "app", "node": "node1", "position": 2}
    session = target.stack.session
    connection = re.search(r"/connections/of/([^/]+)/", session.get("/clusters/local/connections/"))
    assert connection is not None
    names["connection"] = unquote(connection[1])
    headers = {"cookie": session.cookie_header, "authorization": target.rest.headers["authorization"]}
    with httpx.Client(
        base_url=target.stack.url, headers=headers, timeout=WAIT_TIMEOUT_S, trust_env=False
    ) as browser:
        for pattern, converters in patterns():
            if "cluster" in converters and pattern.name:
                is_backup = isinstance(converters.get("name"), SlugConverter)
                path = path_of(pattern, converters, names | {"name": "backup"} if is_backup else names)
                if "format=csv" in target.send(browser, "GET", path).text:
                    target.send(browser, "GET", f"{path}?format=csv")
        for path in ("topology/?vhost=shop", "search/?q=raw", "search/messages/?q=raw"):
            target.send(browser, "GET", f"/clusters/local/{path}")
    target.check()
