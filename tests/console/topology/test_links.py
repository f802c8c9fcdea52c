"""The page, dialogs and graph of shovels and federation upstreams."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

import pytest
from django.test import Client

from brokers.adapters.embedded.shovels import EmbeddedShovels
from brokers.adapters.interfaces.shovels import LinkKey
from brokers.domain.health import Endpoint, Health, Link, find_local_vhost
from brokers.domain.types import SiteRole
from brokers.embedded.engine.control.definition_rows import PolicyRow
from brokers.embedded.engine.control.link_rows import LinkEnd, LinkRow, LinkState
from brokers.embedded.engine.core.links.definitions import parse_uris
from brokers.embedded.engine.core.metadata.parameters import Parameter
from brokers.features.links.graph import link_graph
from brokers.features.links.operations import DeleteLink, SetShovel
from brokers.framework.operations import runner
from brokers.framework.operations.parameters import parse_parameters
from brokers.framework.operations.side_effects import federation_risks
from brokers.models import Cluster, Operation
from mqconsole.audit.models import Event
from tests.console.fakes.cluster import FakeCluster, queue
from tests.unit.snapshots import build_snapshot

PAGE: Final = "/clusters/local/shovels/"
KEY: Final = LinkKey("shovel", "/", "out")
NAMES: Final = {"vhost": "/", "name": "out"}
URI: Final = "amqps://ann:canary@far/shop?password=canary"
STORED: Final = {"src-uri": "amqp://", "src-queue": "hello", "dest-uri": URI, "reconnect-delay": 9}
LINK: Final = Link(
    "/", "out", "dynamic", "blocked", source=Endpoint("", "hello", "queue"), error="it is full", backlog=731
)


def save(row: Cluster, **params: Any) -> Operation:
    plan = SetShovel().plan(row, row.adapter(), parse_parameters(SetShovel(), NAMES | params))
    return runner.start(SetShovel(), row, plan, created_by=None)


def test_an_edit_keeps_the_password_and_omitted_keys(row: Cluster, fake: FakeCluster) -> None:
    save(
        row,
        src_uri="amqp://",
        dest_uri=URI,
        definition={"src-queue": "old", "dest-queue": "q", "reconnect-delay": 9},
    )
    assert save(row, definition={"src-queue": "hello", "dest-queue": None}).state == "done"
    assert fake.shovels().find(KEY) == STORED
    assert "canary" not in str([*Operation.objects.values(), *Event.objects.values()])
    save(row, dest_uri="amqp://ann@other amqp://ann@third")
    assert fake.shovels().definitions[KEY]["dest-uri"] == ["amqp://ann@other", "amqp://ann@third"]


def test_an_ignored_write_fails(row: Cluster, fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    fake.shovels().put(KEY, STORED)
    monkeypatch.setattr(fake.shovels(), "put", lambda key, value: None)
    assert save(row, dest_uri="amqp://other").state == "failed"


@pytest.mark.parametrize("definition", [{"src-uri": "canary"}, {"src_uri": URI}, {"uris": [URI]}])
def test_a_uri_in_the_stored_parameters_is_rejected(row: Cluster, definition: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="own parameters") as caught:
        save(row, definition=definition)
    assert "canary" not in str(caught.value)


def test_the_dialog_never_shows_a_password(
    row: Cluster, fake: FakeCluster, login_as: Callable[[str], Client]
) -> None:
    fake.shovels().put(KEY, STORED)
    client = login_as("admin")
    opened = client.get(f"{PAGE}set/", NAMES).text
    previewed = client.post(f"{PAGE}set/", {**NAMES, "definition": "", "src_uri": URI, "dry_run": "1"}).text
    assert "reconnect-delay: 9" in opened
    assert "src-uri: amqps://far/shop" in previewed
    mistyped = client.post(
        f"{PAGE}set/", {**NAMES, "definition": "", "src_uri": "amqp://a:canary", "dry_run": "1"}
    ).text
    assert "not a valid URI" in mistyped
    assert "canary" not in opened + previewed + mistyped


def test_only_administrators_define_links(
    row: Cluster, fake: FakeCluster, login_as: Callable[[str], Client]
) -> None:
    client = login_as("operator")
    statuses = [
        client.get(PAGE + path).status_code for path in ("set/", "upstreams/set/", "of/~2F/out/pause/")
    ]
    assert statuses == [403, 403, 200]


@pytest.mark.parametrize("kind", ["queue", "exchange"])
def test_deletion_warns_about_the_backlog_of_an_exchange(row: Cluster, fake: FakeCluster, kind: str) -> None:
    fake.shovels().put(KEY, {f"src-{kind}": "hello"})
    fake.health_report = Health((replace(LINK, source=Endpoint("", "hello", kind)),))
    refusal = DeleteLink().plan(row, fake, DeleteLink().load(NAMES)).refusal or ""
    assert ("Its backlog of 731 messages will be lost." in refusal) == (kind == "exchange")


@pytest.mark.parametrize("path", [PAGE, "/clusters/local/topology/"])
def test_pages_show_the_backlog_and_the_error(
    row: Cluster, fake: FakeCluster, login_as: Callable[[str], Client], path: str
) -> None:
    fake.health_report = Health((replace(LINK, backlog=None),))
    fake.put(queue("hello", messages=731))
    html = login_as("viewer").get(path).text
    assert "it is full" in html
    assert "731<" in html


@pytest.mark.parametrize(
    ("uri", "vhosts"), [("", ["a"]), ("amqp://", ["/"]), ("amqp:///%62", ["b"]), ("amqp://far/a", [])]
)
def test_the_graph_connects_only_local_ends(uri: str, vhosts: list[str]) -> None:
    link = replace(LINK, vhost="a", source=Endpoint(uri, "hello", "queue"))
    assert [vhost for vhost in "/ab" if link_graph([link], vhost, "").edges] == vhosts


@pytest.mark.parametrize(
    ("state", "role", "down"),
    [
        ("blocked", "primary", 1),
        ("paused", "primary", 0),
        ("stopped", "primary", 1),
        ("stopped", "standby", 0),
    ],
)
def test_embedded_links_are_down_unless_stopped_on_purpose(
    state: LinkState, role: SiteRole, down: int
) -> None:
    answers = {
        "list_parameters": [Parameter("/", "shovel", "out", STORED)],
        "list_links": [LinkRow("/", "shovel", "out", state, LinkEnd(), LinkEnd(), backlog=1, unacked=2)],
        "policies": [],
        "snapshot": build_snapshot(site_role=role),
    }

    def call(command: Any, /, node: str | None = None) -> Any:
        return answers[command.method]

    health = EmbeddedShovels(call).health()
    assert health.shovels[0].backlog == 3
    assert health.problem_counts() == {
        "shovels_down": down,
        "federation_links_down": 0,
        "health_checks_unreadable": 0,
    }


@pytest.mark.parametrize(
    ("uri", "component", "vhost"),
    [
        ("", "shovel", "own"),
        ("amqp://", "shovel", "/"),
        ("amqp://", "federation-upstream", "own"),
        ("amqp://host/own", "shovel", None),
        ("amqp:///own, amqp://host", "shovel", None),
        (parse_uris("amqps://user:secret@host:1/a%2Fb", "local")[0].redacted, "shovel", "a/b"),
    ],
)
def test_the_uri_decides_whether_an_end_is_local(uri: str, component: str, vhost: str | None) -> None:
    assert find_local_vhost(uri, component, "own") == vhost


@pytest.mark.parametrize(("vhosts", "down"), [([], 1), (["other"], 1), (["/"], 0)])
def test_a_policy_with_a_missing_upstream_is_a_failed_link(vhosts: list[str], down: int) -> None:
    answers = {
        "list_parameters": [Parameter(vhost, "federation-upstream", "up", {"uri": URI}) for vhost in vhosts],
        "list_links": [],
        "policies": [PolicyRow("events", "", vhost="/", definition={"federation-upstream": "up"})],
        "snapshot": build_snapshot(),
    }

    def call(command: Any, /, node: str | None = None) -> Any:
        return answers[command.method]

    assert EmbeddedShovels(call).health().problem_counts()["federation_links_down"] == down


@pytest.mark.parametrize("backlog", [0, 7, None])
def test_ending_a_federation_with_a_backlog_is_a_risk_of_loss(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch, backlog: int | None
) -> None:
    monkeypatch.setattr(fake.shovels(), "keeps_state", True)
    policy = PolicyRow("federate", "^news$", "exchanges", 1, {"federation-upstream": "out"}, vhost="/")
    fake.topology().all_policies.append(policy)
    fake.health_report = Health(
        (replace(LINK, type="exchange", destination=Endpoint("", "news", "exchange"), backlog=backlog),)
    )
    for changed in (policy, replace(policy, name="higher", priority=2)):
        assert bool(federation_risks(fake, [changed])) == (backlog != 0)
    assert not federation_risks(fake, [replace(policy, name="lower", priority=0)])
