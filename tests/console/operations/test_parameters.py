"""The parameter models of operations, and the forms that are derived from them."""

from __future__ import annotations

from typing import Any

import pytest
from django.http import QueryDict
from django.urls import get_resolver

from brokers.framework.operations import OPERATION_TYPES
from brokers.framework.operations.parameters import parse_parameters
from brokers.framework.ui.operation_dialog import OperationView
from brokers.framework.ui.operation_forms import OperationForm
from brokers.framework.ui.parameter_forms import inputs_of, read_form

QUEUE = {"vhost": "/", "name": "orders"}


@pytest.mark.parametrize("name", OPERATION_TYPES)
def test_every_operation_has_a_model_with_described_fields(name: str) -> None:
    model = OPERATION_TYPES[name].parameter_model
    assert [field for field, info in model.model_fields.items() if not info.description] == []
    assert list(model.model_json_schema()["properties"]) == list(model.public_fields())


@pytest.mark.parametrize("name", OPERATION_TYPES)
def test_requests_cannot_set_internal_fields(name: str) -> None:
    model = OPERATION_TYPES[name].parameter_model
    for field in model.model_fields.keys() - model.public_fields().keys():
        with pytest.raises(ValueError, match=f"Unknown parameter '{field}'"):
            parse_parameters(OPERATION_TYPES[name], {field: None})


def test_null_selects_the_default_unless_the_field_is_nullable() -> None:
    params = parse_parameters(OPERATION_TYPES["redrive"], {**QUEUE, "search": None, "stop_after": None})
    assert params.search == ""
    assert params.stop_after is None


def test_a_secret_is_neither_serialized_nor_shown() -> None:
    kind = OPERATION_TYPES["set-broker-user"]
    params = parse_parameters(kind, {"user": "app", "password": "canary"}).replace(tags=[])
    assert params.reveal_secret() == "canary"
    assert params.as_json()["password"] is True
    assert "canary" not in repr(params) + params.model_dump_json()
    assert kind.load(params.as_json()).has_password
    with pytest.raises(ValueError, match=r"params\.password") as raised:
        parse_parameters(kind, {"user": "app", "password": "canary" * 100})
    assert "canary" not in str(raised.value)


def test_stored_parameters_may_have_unknown_keys_and_exceed_request_limits() -> None:
    queues = [["/", str(number)] for number in range(1001)]
    assert OPERATION_TYPES["purge"].load({"queues": queues, "obsolete": 1}).as_json() == {"queues": queues}
    with pytest.raises(ValueError, match=r"params\.queues"):
        parse_parameters(OPERATION_TYPES["purge"], {"queues": queues})


def test_names_that_are_not_utf8_are_preserved() -> None:
    raw = {"vhost": "/", "name": "a\udcff", "arguments": {"b\udcff": "c\udcff"}}
    assert parse_parameters(OPERATION_TYPES["declare-queue"], raw).as_json().items() >= raw.items()
    stored = {"queues": [["/", "a\udcff"]], "contents": {"a\udcff": {"inspected": 1}}}
    assert (
        OPERATION_TYPES["convert-to-quorum"].load(stored).as_json()["contents"]["a\udcff"]["inspected"] == 1
    )


@pytest.mark.parametrize(
    ("name", "query", "expected"),
    [
        ("drain", "node=+n1+", {"node": "n1", "clients": False}),
        ("drain", "node=n1&clients=on", {"node": "n1", "clients": True}),
        ("discard", "positions=1&positions=2&oldest=5&until=&count=9", {"positions": [1, 2], "oldest": 5}),
    ],
)
def test_forms_are_read_by_field_type(name: str, query: str, expected: dict[str, Any]) -> None:
    assert read_form(OPERATION_TYPES[name].parameter_model, QueryDict(query)) == expected


@pytest.mark.parametrize(
    ("query", "message"),
    [("oldest=x", "oldest: enter a whole number"), ("oldest=-1", "at least 0"), ("name=" + "x" * 256, "255")],
)
def test_form_errors_name_the_field_and_the_bound(query: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        read_form(OPERATION_TYPES["discard"].parameter_model, QueryDict(query))


def test_verbatim_inputs_keep_whitespace_and_may_be_empty() -> None:
    model = OPERATION_TYPES["bind"].parameter_model
    form = QueryDict("destination=+q&routing_key=")
    assert read_form(model, form) == {"destination": "q"}
    verbatim = ("source", "destination", "routing_key")
    assert read_form(model, form, verbatim=verbatim) == {"destination": " q", "routing_key": ""}


def test_forms_reject_huge_integers() -> None:
    with pytest.raises(ValueError, match="until: enter a valid value"):
        read_form(OPERATION_TYPES["release-delayed"].parameter_model, QueryDict(f"until={1 << 64}"))


def test_dialogs_refer_only_to_fields_of_their_model() -> None:
    assert get_resolver().url_patterns  # imports all views
    views = OperationView.__subclasses__()
    for view in views:
        views.extend(view.__subclasses__())
        if hasattr(view, "kind"):
            names = {*view.inputs, *view.verbatim_inputs, *view.fixed_params, *view.url_params}
            if view.form_class.to_params is OperationForm.to_params:
                names.update(view.form_class.base_fields)
            assert names <= view.kind.parameter_model.model_fields.keys(), view
            assert not [name for name in vars(view) if name.startswith("clean_")], "use form_class"


def test_inputs_are_derived_from_the_model() -> None:
    name, keep, size = inputs_of(
        OPERATION_TYPES["keep-history"].parameter_model, ("name", "keep", "bytes"), {}
    )
    assert name.widget == "text"
    assert name.is_required
    assert name.attributes == {"maxlength": 255}
    assert keep.widget == "checkbox"
    assert size.widget == "number"
    assert size.attributes == {"min": 0}
