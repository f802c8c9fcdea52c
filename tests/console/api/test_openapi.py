"""The generated OpenAPI document, the interactive documentation and the API's HTTP behavior."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest
from django.contrib.staticfiles import finders
from django.core.cache import caches
from django.test import Client
from django.utils import timezone
from jsonschema import Draft202012Validator

from brokers.models import Cluster
from mqconsole.accounts.models import ApiToken, User
from mqconsole.api.operations import PUBLIC_OPERATIONS
from mqconsole.api.schema import openapi_schema
from mqconsole.api.views import NodeDetail, QueueDetail
from tests.console.alert_factories import create_node_down_alert
from tests.console.celery_tasks.test_task_lists import Tasks
from tests.console.fakes.cluster import FakeCluster, queue

pytestmark = pytest.mark.slow

CLUSTER_URL = "/api/v1/clusters/local"
FAILOVER = {"type": "failover", "params": {"vhost": "/", "name": "hello"}}


@pytest.fixture(scope="module")
def document() -> dict[str, Any]:
    return openapi_schema()


@pytest.fixture
def api(row: Cluster, fake: FakeCluster, create_user: Callable[[str], User]) -> Client:
    caches["local"].clear()
    _, key = ApiToken.issue(create_user("admin"), "test", "admin", timezone.now() + timedelta(days=1))
    return Client(headers={"Authorization": f"Bearer {key}"})


def validator_for(document: dict[str, Any], content: dict[str, Any]) -> Draft202012Validator:
    schema = content["content"]["application/json"]["schema"]
    return Draft202012Validator({**schema, "components": document["components"]})


def test_every_reference_resolves(document: dict[str, Any]) -> None:
    for section, name in re.findall(r'"#/components/(\w+)/([^"]+)"', json.dumps(document)):
        assert name in document["components"][section]


def test_request_schemas_derive_from_the_parameter_models(document: dict[str, Any]) -> None:
    schemas = document["components"]["schemas"]
    assert set(schemas["OperationRequest"]["discriminator"]["mapping"]) == set(PUBLIC_OPERATIONS)
    endpoint = document["paths"]["/clusters/{cluster}/operations"]["post"]
    validator = validator_for(document, endpoint["requestBody"])
    assert validator.is_valid(FAILOVER)
    assert validator.is_valid({"type": "rebalance"})
    assert not validator.is_valid({"type": "failover"})
    assert not validator.is_valid({"type": "failover", "params": {"vhost": "/"}})
    internal_field = {"type": "kill", "params": {"node": "node1", "pid": 1}}
    assert not validator.is_valid(internal_field)


def test_get_responses_match_the_document(
    api: Client, row: Cluster, fake: FakeCluster, document: dict[str, Any]
) -> None:
    Tasks(row, fake).run("a", "failed")
    operation = api.post(f"{CLUSTER_URL}/operations", FAILOVER, "application/json").json()
    alert = create_node_down_alert(row)
    for path, methods in document["paths"].items():
        if "get" in methods:
            pk = alert.pk if "alerts" in path else operation["id"]
            url = "/api/v1" + path.format(cluster="local", vhost="~2F", name="hello", pk=pk, position=0)
            response = api.get(
                url, {"queue": "%2F/hello"} if path.endswith(("/messages", "/schedule")) else {}
            )
            assert response.status_code == 200, path
            validator_for(document, methods["get"]["responses"]["200"]).validate(response.json())
    error = api.get(f"{CLUSTER_URL}/operations/999999").json()
    validator_for(document, document["components"]["responses"]["Error"]).validate(error)


def test_node_and_queue_schemas_derive_from_the_declarations() -> None:
    queue_fields = QueueDetail.model_json_schema()["properties"]
    assert queue_fields["oldest_age"]["description"] == "The age of the oldest message in seconds."
    assert "restart" in queue_fields["on_disk"]["description"]  # The console's subclass adds this field.
    assert queue_fields["replicas"]["items"] == {"$ref": "#/$defs/ReplicaDetail"}
    assert "evidence" not in queue_fields
    node_schema = NodeDetail.model_json_schema()
    assert set(node_schema["required"]) == node_schema["properties"].keys()


def test_names_that_are_not_utf8_are_returned(api: Client, fake: FakeCluster) -> None:
    fake.put(queue("bad\udcff", arguments={"key\udcff": "value\udcff"}))
    queues = {item["name"]: item for item in api.get(f"{CLUSTER_URL}/queues").json()["queues"]}
    assert queues["bad\udcff"]["arguments"] == {"key\udcff": "value\udcff"}


def test_the_document_requires_a_token(api: Client, document: dict[str, Any]) -> None:
    assert api.get("/api/v1/openapi.json").json() == document
    assert Client().get("/api/v1/openapi.json").status_code == 401


def test_interactive_docs_load_only_local_files(row: Cluster, login_as: Callable[[str], Client]) -> None:
    page = login_as("observer").get("/api/docs/").content.decode()
    urls = re.findall(r'(?:src|href)="([^"]+)"', page)
    assert any("swagger-ui-bundle" in url for url in urls)
    assert all(finders.find(url.removeprefix("/static/")) for url in urls)


def test_head_is_supported_and_other_methods_are_rejected(api: Client) -> None:
    assert api.head("/api/v1/clusters").status_code == 200
    response = api.delete(f"{CLUSTER_URL}/operations")
    assert response.status_code == 405
    assert response["Allow"] == "GET, HEAD, POST"
    assert response.json()["error"]["code"] == "method-not-allowed"


def test_malformed_requests_get_json_errors(api: Client) -> None:
    url = f"{CLUSTER_URL}/operations"
    for response, status in (
        (api.post(url, {"type": "failover"}), 415),
        (api.generic("POST", url, CONTENT_TYPE="application/json"), 400),
        (api.post(url, b" " * (64 << 20), "application/json"), 413),
        (api.post(url, FAILOVER, "application/json", headers={"Idempotency-Key": "k" * 65}), 400),
        (api.post(f"{url}/1/control", {"action": "set-rate"}, "application/json"), 422),
    ):
        assert response.status_code == status
        assert response.json()["error"]["message"]


def test_validation_errors_do_not_repeat_secrets(api: Client) -> None:
    secret = "canary" * 1000
    for url, body in (
        ("/api/v1/reauthenticate", {"password": secret}),
        ("/api/v1/reauthenticate", {"password": [secret]}),
        ("/api/v1/reauthenticate", {"password": "canary\udcff"}),
        (
            f"{CLUSTER_URL}/operations",
            {"type": "set-broker-user", "params": {"user": "a", "password": secret}},
        ),
    ):
        response = api.post(url, body, "application/json")
        assert response.status_code == 422
        assert b"canary" not in response.content
