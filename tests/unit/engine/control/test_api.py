"""The declarations of the control commands, and what is derived from them."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, get_type_hints

import pytest

from brokers.embedded.engine import node_process
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.definition_rows import PolicyRow
from brokers.embedded.engine.control.listing import Listing, Query
from brokers.embedded.engine.control.protocol import BAD_PARAMS, INTERNAL, ControlError
from brokers.embedded.engine.control.rows import DrainStatus
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.management.base import ManagementApi
from brokers.embedded.engine.node.cluster.rpc import Api


def find_groups(base: type[Api]) -> Iterator[type[Api]]:
    """Yield the subclasses that a node has imported. A dry run is imported late, and serves no calls."""
    for group in base.__subclasses__():
        if group.__module__.startswith(str(node_process.__package__)) and group.__name__ != "DryRun":
            yield from (group, *find_groups(group))


HANDLERS = {
    name.removeprefix("do_"): (group, getattr(group, name))
    for group in find_groups(Api)
    for name in dir(group)
    if name.startswith("do_")
}


def test_every_command_has_a_handler_with_the_declared_types() -> None:
    assert HANDLERS.keys() == api.COMMANDS.keys()
    for method, (group, handler) in HANDLERS.items():
        command = api.COMMANDS[method]
        hints = get_type_hints(handler)
        assert hints["command"] == command, method
        assert hints["return"] == command.result_type, method
        assert ("queue" in hints) == (command.runs_on == "queue leader"), method
        if (
            "queue" in hints
            or command.needs_topology_lease
            or (command.effect == "read" and not command.works_in_minority)
        ):
            assert issubclass(group, ManagementApi), method


@pytest.mark.parametrize(
    ("params", "text"),
    [
        ({"password": "secret"}, "missing required field `name`"),
        ({"name": 7, "password": "secret"}, "invalid value 7 for 'name'"),
        ({"name": "ada", "tags": ["a", 1]}, r"invalid value \['a', 1\] for 'tags'"),
        ({"name": "ada", "tags": ["\ud800"]}, "'tags' must be a valid Unicode string"),
        ({"name": "ada", "actor": {"user": "\ud800"}}, "'user' must be a valid Unicode string"),
    ],
)
def test_invalid_parameter_is_named_without_revealing_the_others(params: dict[str, Any], text: str) -> None:
    with pytest.raises(ControlError, match=text) as caught:
        api.SetUser.from_params(params)
    assert caught.value.code == BAD_PARAMS
    assert "secret" not in caught.value.text


def test_parameters_keep_their_wire_names_and_unknown_ones_are_ignored() -> None:
    params = {"name": "not utf-8: \udcff", "from": 3}
    assert api.Browse.from_params({**params, "newer": 1}).to_params() == params
    listing = api.ListConnections(Query(user="ada"))
    assert listing.to_params()["user"] == "ada"
    assert api.ListConnections.from_params(listing.to_params()) == listing


def test_results_are_validated_and_unknown_fields_are_ignored() -> None:
    command = api.GetDrainStatus("node1")
    status = DrainStatus("node1", True, 1, 0, 0, 2)
    data: Any = command.encode_result(status)
    assert command.parse_result({**data, "newer": 1}) == status
    assert api.ListChannels().parse_result({"rows": [], "silent": ["node2"]}) == Listing([], 0, ["node2"])
    with pytest.raises(ControlError, match="'drain_status' is malformed") as caught:
        command.parse_result({**data, "leaders": "many"})
    assert caught.value.code == INTERNAL


def test_entity_is_sent_as_top_level_parameters_without_the_fields_of_its_row() -> None:
    row = PolicyRow("p", "^q", definition={"max-length": 1}, vhost="shop", queues=7)
    params = api.SetPolicy(row, row.vhost).to_params()
    assert params.keys() == {"vhost", "name", "pattern", "apply_to", "priority", "definition"}
    assert api.SetPolicy.from_params(params) == api.SetPolicy(
        Policy("p", "^q", "all", 0, row.definition), "shop"
    )


@pytest.mark.parametrize(
    ("method", "params", "text"),
    [
        ("set_policy", {"name": "p", "pattern": 7}, "invalid value 7 for 'pattern'"),
        ("set_policy", {"name": "p" * 1025, "pattern": ""}, "for 'name'"),
        ("set_policy", {"name": "p", "pattern": "", "priority": 2**53}, "for 'priority'"),
        ("set_policy", {"name": "\udcff", "pattern": ""}, "'name' must be a valid Unicode string"),
        ("set_permissions", {"user": "u", "vhost": "/", "configure": "", "write": ""}, "field `read`"),
        ("bind", {"source": "e", "destination": "q", "routing_key": "\ud800"}, "'routing_key' must be"),
        ("bind", {"source": "e", "destination": "q", "kind": "stream"}, "for 'kind'"),
    ],
)
def test_invalid_field_of_an_entity_is_named(method: str, params: dict[str, Any], text: str) -> None:
    with pytest.raises(ControlError, match=text) as caught:
        api.COMMANDS[method].from_params({**params, "console_token": "secret"})
    assert caught.value.code == BAD_PARAMS
    assert "secret" not in caught.value.text


def test_deeply_nested_parameters_are_invalid() -> None:
    definition = json.loads('{"k":' * 300 + "1" + "}" * 300)
    with pytest.raises(ControlError, match="nested too deeply"):
        api.SetPolicy(Policy("deep", ".*", definition=definition)).to_params()
