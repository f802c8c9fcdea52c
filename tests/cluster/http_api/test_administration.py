"""Users, virtual hosts, policies, parameters and definitions. The expected responses are those of RabbitMQ 4.2."""

from __future__ import annotations

import re
import subprocess
import time
from pathlib import Path
from typing import Any, Final

import httpx
import pytest

from mqconsole import paths
from tests.cluster.harness import Cluster

FULL_ACCESS: Final = {"configure": ".*", "write": ".*", "read": ".*"}
POLICY: Final = {"pattern": "^q", "definition": {"max-length": 5}, "priority": 0, "apply-to": "all"}
SHA256_OF_TEST12: Final = "kI3GCqW5JLMJa4iX1lo7X4D6XbYqlLgxIs30+P6tENUV2POR"
"""The example in RabbitMQ's documentation of password hashing."""
RABBITMQ_3_EXPORT: Final = {
    "rabbit_version": "3.8.9",
    "users": [
        {"name": "hashed", "password_hash": SHA256_OF_TEST12, "tags": "management, app", "limits": []},
        {"name": "plain", "password": "secret", "hashing_algorithm": None, "tags": ["monitoring"]},
    ],
    "vhosts": [{"name": "shop", "limits": [], "metadata": {"description": "Shop", "tags": []}}],
    "permissions": [{"user": "hashed", "vhost": "shop", **FULL_ACCESS}],
    "global_parameters": [{"name": "internal_cluster_id", "value": "rabbitmq-cluster-id-x"}],
    "parameters": [
        {"component": "vhost-limits", "vhost": "shop", "name": "limits", "value": {"max-queues": 9}},
        {
            "component": "operator_policy",
            "vhost": "shop",
            "name": "cap",
            "value": {"pattern": ".*", "definition": [["max-length", 9], ["overflow", "reject-publish"]]},
        },
    ],
    "policies": [{"vhost": "shop", "name": "ha", "pattern": "", "definition": {"ha-mode": "all"}}],
    "exchanges": [
        {"vhost": "shop", "name": "events", "type": "topic", "durable": False, "arguments": []},
        {"vhost": "shop", "name": "amq.direct", "type": "direct"},
    ],
    "queues": [
        {"vhost": "shop", "name": "orders", "durable": True, "auto_delete": False, "arguments": {}},
        {"vhost": "shop", "name": "cache", "durable": False},
        {"vhost": "shop", "name": "amq.gen-1", "durable": False},
    ],
    "bindings": [
        {
            "vhost": "shop",
            "source": source,
            "destination": queue,
            "destination_type": "queue",
            "routing_key": "k",
        }
        for source, queue in (("events", "orders"), ("events", "amq.gen-1"), ("", "orders"))
    ],
}


def put(api: httpx.Client, path: str, body: object = None) -> int:
    return api.put(path, json=body).status_code


def failure(response: httpx.Response) -> tuple[int, str]:
    return response.status_code, response.json()["reason"]


def names(items: list[dict[str, Any]]) -> list[str]:
    return [item["name"] for item in items]


def test_user_is_created_replaced_and_deleted(api: httpx.Client) -> None:
    assert failure(api.put("users/app", json={"password": "x"})) == (400, "tags_not_present")
    password_hash = api.get("auth/hash_password/first").json()["ok"]
    assert put(api, "users/app", {"password_hash": password_hash, "tags": "management, b"}) == 201
    assert api.get("whoami", auth=("app", "first")).json()["tags"] == ["management", "b"]
    assert put(api, "users/app", {"password": "first", "tags": ["management"]}) == 204
    assert api.get("users/app").json() == {
        "name": "app",
        "password_hash": password_hash,  # A new hash would close the user's connections.
        "hashing_algorithm": "rabbit_password_hashing_sha256",
        "tags": ["management"],
        "limits": {},
    }
    assert put(api, "users/app", {"tags": "management"}) == 204
    assert api.get("users/app").json()["password_hash"] == ""
    assert names(api.get("users/without-permissions").json()) == ["app"]
    assert api.post("users/bulk-delete", json={"users": ["missing", "app"]}).status_code == 204
    assert api.delete("users/app").status_code == 404


def test_protected_user_is_changed_only_by_an_import(api: httpx.Client) -> None:
    assert put(api, "users/app", {"tags": "protected"}) == 201
    assert api.put("users/app", json={"tags": ""}).status_code == 400
    assert api.delete("users/app").status_code == 400
    assert api.post("users/bulk-delete", json={"users": ["app"]}).status_code == 204
    assert api.get("users/app").json()["tags"] == ["protected"]
    api.post(
        "definitions", json={"users": [{"name": "app", "password": "a", "tags": ["b"]}]}
    ).raise_for_status()
    assert api.delete("users/app").status_code == 204


def test_permissions_and_limits(api: httpx.Client) -> None:
    assert failure(api.put("permissions/%2F/app", json=FULL_ACCESS)) == (400, "vhost_or_user_not_found")
    put(api, "users/app", {"tags": ""})
    incomplete = api.put("permissions/%2F/app", json={"configure": ""})
    assert failure(incomplete) == (400, "[{key_missing,write},{key_missing,read}]")
    topic = {"exchange": "amq.topic", "write": "a", "read": "b"}
    for kind, body in (("permissions", FULL_ACCESS), ("topic-permissions", topic)):
        assert [put(api, f"{kind}/%2F/app", body) for _ in range(2)] == [201, 204]
        assert api.get(f"users/app/{kind}").json() == [{"user": "app", "vhost": "/", **body}]
        assert [api.delete(f"{kind}/%2F/app").status_code for _ in range(2)] == [204, 404]
    for path, owner in (("user-limits/app", {"user": "app"}), ("vhost-limits/%2F", {"vhost": "/"})):
        assert put(api, f"{path}/unknown", {"value": 1}) == 400
        assert put(api, f"{path}/max-connections", {"value": 7}) == 204
        assert api.get(path).json() == [{**owner, "value": {"max-connections": 7}}]
        assert api.delete(f"{path}/max-connections").status_code == 204
        assert api.get(path).json() == []


def test_max_bytes_is_exported_and_survives_limits_that_omit_it(api: httpx.Client) -> None:
    put(api, "vhosts/capped")
    put(api, "vhost-limits/capped/max-bytes", {"value": 1 << 40})
    put(api, "parameters/vhost-limits/capped/limits", {"value": {"max-queues": 1}})
    assert api.get("definitions/capped").json()["limits"] == {"max-bytes": 1 << 40, "max-queues": 1}
    api.delete("parameters/vhost-limits/capped/limits").raise_for_status()
    assert api.get("vhost-limits/capped").json() == []


def test_vhost_metadata_and_deletion_protection(api: httpx.Client) -> None:
    assert put(api, "vhosts/shop", {"description": "Shop", "tags": "a,b", "tracing": "true"}) == 201
    vhost = api.get("vhosts/shop").json()
    assert vhost["metadata"]["tags"] == ["a", "b"]
    assert vhost["tracing"] is True
    assert vhost["cluster_state"] == dict.fromkeys(("node1", "node2", "node3"), "running")
    assert api.get("vhosts/shop/permissions").json() == [{"user": "guest", "vhost": "shop", **FULL_ACCESS}]
    assert api.post("vhosts/shop/start/node2").status_code == 204
    assert api.post("vhosts/shop/deletion/protection").status_code == 204
    assert api.delete("vhosts/shop").status_code == 412
    assert api.delete("vhosts/shop/deletion/protection").status_code == 204
    assert [api.delete("vhosts/shop").status_code for _ in range(2)] == [204, 404]
    assert put(api, "vhosts/amq.console") == 400


@pytest.mark.parametrize("kind", ["policies", "operator-policies"])
def test_policy_is_validated_stored_and_deleted(api: httpx.Client, kind: str) -> None:
    assert failure(api.put(f"{kind}/missing/p", json=POLICY)) == (404, "vhost_not_found")
    invalid = api.put(f"{kind}/%2F/p", json={**POLICY, "definition": {"unknown": 1}})
    assert failure(invalid)[1].startswith("Validation failed")
    assert [put(api, f"{kind}/%2F/p", POLICY) for _ in range(2)] == [201, 204]
    assert (
        api.get(kind).json() == [api.get(f"{kind}/%2F/p").json()] == [{"vhost": "/", "name": "p", **POLICY}]
    )
    assert [api.delete(f"{kind}/%2F/p").status_code for _ in range(2)] == [204, 404]


def test_policymaker_is_confined_to_permitted_vhosts_and_cannot_lift_limits(api: httpx.Client) -> None:
    put(api, "vhosts/other")
    put(api, "policies/other/p", POLICY)
    put(api, "parameters/vhost-limits/other/limits", {"value": {"max-queues": 1}})
    put(api, "users/maker", {"password": "secret", "tags": "policymaker"})
    put(api, "permissions/%2F/maker", FULL_ACCESS)
    assert len(api.get("parameters").json()) == 1
    api.auth = ("maker", "secret")
    assert names(api.get("vhosts").json()) == ["/"]
    assert [api.get(path).json() for path in ("policies", "parameters", "vhost-limits")] == [[], [], []]
    assert put(api, "policies/%2F/p", POLICY) == 201
    assert put(api, "policies/other/p", POLICY) == 401
    assert put(api, "parameters/operator_policy/%2F/p", {"value": POLICY}) == 401
    assert failure(api.get("definitions/%2F")) == (401, "Not administrator user")


def test_cluster_name_is_a_replicated_global_parameter(api: httpx.Client, cluster: Cluster) -> None:
    configured = api.get("cluster-name").json()
    assert put(api, "cluster-name", {"name": "shop"}) == 204
    assert cluster.snapshot("node2")["cluster"]["name"] == "shop"
    assert api.get("global-parameters/cluster_name").json() == {"name": "cluster_name", "value": "shop"}
    assert api.delete("global-parameters/cluster_name").status_code == 204
    assert api.get("cluster-name").json() == configured


def test_missing_plugins_have_empty_lists_and_refuse_creation(api: httpx.Client) -> None:
    assert api.get("stream/connections").json() == []
    status, reason = failure(api.put("parameters/unknown/%2F/s", json={"value": {}}))
    assert status == 400
    assert "the component must be one of" in reason
    assert [put(api, f"feature-flags/{name}/enable") for name in ("stream_queue", "unknown")] == [204, 400]
    assert api.get("auth", auth=None).json() == {"oauth_enabled": False}


def test_pagination_errors(api: httpx.Client) -> None:
    errors = [api.get(f"users?page={page}").json()["error"] for page in ("0", "x", "2")]
    assert errors == ["invalid_pagination_parameters", "bad_request", "page_out_of_range"]


def test_rabbitmq_3_export_is_imported_and_survives_a_round_trip(api: httpx.Client) -> None:
    assert api.post("definitions", json=RABBITMQ_3_EXPORT).status_code == 204
    assert api.get("whoami", auth=("hashed", "test12")).json()["tags"] == ["management", "app"]
    assert api.get("whoami", auth=("plain", "secret")).status_code == 200
    assert names(api.get("deprecated-features/used").json()) == ["transient_nonexcl_queues"]
    exported = api.get("definitions/shop").json()
    assert exported["description"] == "Shop"
    assert exported["limits"] == {"max-queues": 9}
    assert names(exported["queues"]) == ["orders", "cache"]
    assert len(exported["bindings"]) == 1
    put(api, "vhosts/copy")
    assert api.post("definitions/copy", json=exported).status_code == 204
    copy = api.get("definitions/copy").json()
    for section in ("parameters", "policies", "exchanges", "queues", "bindings"):
        assert copy[section] == exported[section]


def test_import_replaces_policies_keeps_queues_and_reports_unsupported_items(api: httpx.Client) -> None:
    api.post("definitions/%2F", json={"queues": [{"name": "q"}], "policies": [{"name": "p", **POLICY}]})
    changed = {
        "parameters": [{"component": "shovel", "name": "mover", "value": {}}],
        "policies": [{"name": "p", **POLICY, "priority": 3}],
        "queues": [{"name": "q", "arguments": {"x-max-length": 1}}],
    }
    status, reason = failure(api.post("definitions/%2F", json=changed))
    assert status == 400
    assert "import 1 of" in reason
    assert "'mover'" in reason
    exported = api.get("definitions").json()
    assert exported["policies"][0]["priority"] == 3
    assert exported["queues"][0]["arguments"] == {"x-queue-type": "classic"}
    assert "has no 'vhost'" in failure(api.post("definitions", json=changed))[1]


def test_form_of_another_site_cannot_import_definitions(api: httpx.Client) -> None:
    response = api.post("definitions", files={"file": b"{}"}, headers={"sec-fetch-site": "cross-site"})
    assert response.status_code == 401


def test_changes_are_recorded_once_with_the_user_and_without_passwords(
    api: httpx.Client, cluster: Cluster
) -> None:
    started = time.time()
    for _ in range(2):
        put(api, "users/recorded", {"password": "top-secret", "tags": ""})
    api.delete("users/missing")
    actor = {"user": "guest", "peer": "127.0.0.1:1"}
    for method in ("declare_queue", "purge_queue"):
        cluster.control.call(method, {"name": "recorded", "actor": actor})
    rows = cluster.control.call("client_acts", {"since": int(started)})["rows"]
    assert [
        (row["user"], row["act"], row["resource"]) for row in rows if row["target"] in ("recorded", "missing")
    ] == [
        ("guest", "created", "user"),
        ("guest", "declared", "queue"),
        ("guest", "purged", "queue"),
    ]
    assert "top-secret" not in str(rows)


def test_documented_examples_succeed(api: httpx.Client, tmp_path: Path) -> None:
    page = (paths.SOURCE_ROOT / "docs/reference/management-api.md").read_text(encoding="utf-8")
    for command in re.findall(r"^curl .*$", page, re.MULTILINE):
        local = command.replace("http://localhost:15672/api/", str(api.base_url))
        subprocess.run(["sh", "-c", f"{local} --silent --fail --noproxy '*'"], cwd=tmp_path, check=True)
    assert names(api.get("policies/shop").json()) == ["limit"]
