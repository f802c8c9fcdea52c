"""The base class of the operations' results and cursors keeps their JSON exactly."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from pydantic import Field, ValidationError

from brokers.framework.operations.results import OmitIfEmpty, OmitIfNone, Result, StoredModel
from brokers.text.naming import map_strings
from brokers.text.translatable import Text


@dataclass
class Row:
    note: str


class Part(StoredModel):
    note: str
    hint: OmitIfNone[str] = None


class Sample(Result):
    source: str | None = Field(validation_alias="from", serialization_alias="from")
    notes: OmitIfEmpty[dict[str, list[str]]] = Field(default={})
    pair: OmitIfNone[tuple[str, str]] = None
    parts: OmitIfEmpty[list[Part]] = Field(default=[])
    rows: OmitIfEmpty[list[Row]] = Field(default=[])


def test_translatable_text_and_lone_surrogates_survive_at_any_depth() -> None:
    text = Text("queue \udcff", {"text": "queue %s", "with": ["\udcff"]})
    stored = {
        "from": text,
        "notes": {text: [text]},
        "pair": (text, text),
        "parts": [{"note": text}, {"note": text, "hint": text}],
        "rows": [{"note": text}],
    }
    dumped = Sample.load(stored).as_json()
    assert dumped == stored
    assert map_strings(dumped, lambda item: type(item).__name__ + item) == map_strings(
        stored, lambda item: type(item).__name__ + item
    )


def test_only_marked_fields_are_omitted() -> None:
    sample = Sample(source=None)
    assert sample.as_json() == {"from": None}
    sample.parts.append(Part(note="added"))
    assert sample.as_json() == {"from": None, "parts": [{"note": "added"}]}


def test_unknown_keys_are_ignored_and_wrong_types_are_rejected() -> None:
    assert Sample.load({"from": "node1", "newer": 1}) == Sample(source="node1")
    with pytest.raises(ValidationError):
        Sample.load({"from": 1})
