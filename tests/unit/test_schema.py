"""The committed schema is current, and its check notices every kind of change (docs/internals/formats.md)."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

import msgspec
import pytest

from brokers.embedded.engine.build_info import BUILD
from brokers.embedded.engine.cluster_format import FIRST_FORMAT, NEWEST_FORMAT
from brokers.embedded.engine.control import rows
from brokers.embedded.engine.control.protocol import to_builtins, validate
from brokers.embedded.engine.core.formats import get_fields
from brokers.embedded.engine.core.peer_messages import encode_message
from brokers.embedded.engine.core.queue.following import LogHead, ReadPosition
from brokers.embedded.engine.core.raft import codec
from brokers.embedded.engine.core.raft.messages import PreVote
from tests.schema import sources
from tests.schema.__main__ import check
from tests.schema.compare import SCHEMA_PATH, Comparison, parse, render
from tests.schema.describe import Schema, TypeDescriber, describe_layouts, describe_product, find_undescribed

needs_annotations = pytest.mark.skipif(BUILD == "compiled", reason="mypyc simplifies annotations")

RELEASED = """
import struct
from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, Literal, NamedTuple
from msgspec import Struct
from brokers.embedded.engine.core.formats import Since
HEADER = struct.Struct(">BQ")
PUBLISH, SETTLE = range(2)
NOT_FOUND = "not-found"
class Outcome(IntEnum):
    ACK = 0
class Run(NamedTuple):
    first: int
class Vote(Struct, array_like=True, tag=1):
    group: int
    term: int
    outcome: Outcome
    run: Run
    role: Literal["leader"]
    last_run: Run = Run(1)
    weight: int = 1
class Ping(Struct, array_like=True, tag=2):
    pass
class Pong(Struct, array_like=True, tag=3):
    pass
Message = Vote | Ping
@dataclass
class Statistics:
    rate: float
"""
LAST_FIELD = "weight: int = 1"


def describe(source: str) -> Schema:
    module = ModuleType("tests.planted_rows")
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(sys.modules, module.__name__, module)
        exec(compile(source, module.__name__, "exec", dont_inherit=True), vars(module))  # noqa: S102
        describer = TypeDescriber()
        describer.add(module.Message)
        describer.add(module.Statistics, is_result=True)
    return describer.schema | describe_layouts(module.__name__, module, source)


def find_problems(old: str, new: str, newest: int) -> str:
    assert old in RELEASED
    committed = parse(render(Comparison({}, describe(RELEASED), 0, FIRST_FORMAT).updated_lines()), {})
    changed = describe(RELEASED.replace(old, new))
    return "\n".join(Comparison(committed, changed, FIRST_FORMAT, newest).find_problems())


@needs_annotations
def test_committed_schema_is_current() -> None:
    if message := check():
        pytest.fail(message, pytrace=False)


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        (LAST_FIELD, "", "Vote weight was removed"),
        ("term: int", "term: str", "Vote term changed from `#1 int` to `#1 str`"),
        ("group: int\n    term: int", "term: int\n    group: int", "Vote group changed from `#0 int`"),
        (LAST_FIELD, "weight: int = 2", "Vote weight changed"),
        (LAST_FIELD, "weight: Annotated[int, Since(17)] = 1", "is in format 16, but now names 17"),
        (
            "rate: float",
            "rate: float\n    size: Annotated[int, Since(17)]",
            "size is new, and needs a default",
        ),
        ("first: int", "first: int\n    end: Annotated[int, Since(17)] = 0", "ignores unknown fields"),
        (LAST_FIELD, LAST_FIELD + "\n    boot: int = 0", "boot is new, but has the released format"),
        ("Vote | Ping", "Vote | Ping | Pong", "Pong is new, but has the released format"),
        ("Vote | Ping", "Vote", "Ping was removed"),
        ("tag=2", "tag=4", "Ping changed"),
        ("ACK = 0", "ACK = 1", "Outcome =0 was removed"),
        ("ACK = 0", "ACK = 0\n    DROP = 1", "Vote outcome=1 is new, but has the released format"),
        ('["leader"]', '["leader", "learner"]', "role='learner' is new, but has the released format"),
        ("Run(1)", "Run(2)", "Vote last_run changed"),
        ('"not-found"', '"missing"', "NOT_FOUND changed"),
        (">BQ", ">BI", "HEADER changed from `layout >BQ` to `layout >BI`"),
        ("PUBLISH, SETTLE", "SETTLE, PUBLISH", "PUBLISH changed from `0` to `1`"),
    ],
)
def test_change_is_refused_even_with_a_new_format(old: str, new: str, problem: str) -> None:
    assert problem in find_problems(old, new, FIRST_FORMAT + 1)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (LAST_FIELD, LAST_FIELD + "\n    boot: Annotated[int, Since(17)] = 0"),
        ("Message = Vote | Ping", "Pong.SINCE_FORMAT = 17\nMessage = Vote | Ping | Pong"),
        ('Literal["leader"]', 'Annotated[Literal["leader", "learner"], Since(17, ("learner",))]'),
        ("SETTLE = range(2)", "SETTLE, RETURN = range(3)"),
    ],
)
def test_addition_needs_a_new_format(old: str, new: str) -> None:
    assert find_problems(old, new, FIRST_FORMAT)
    assert not find_problems(old, new, FIRST_FORMAT + 1)


def test_statistics_may_gain_a_field_with_a_default() -> None:
    assert not find_problems("rate: float", "rate: float\n    size: int = 0", FIRST_FORMAT)


def test_readers_ignore_the_fields_that_a_newer_release_may_add() -> None:
    (vote,) = codec.decode(
        msgspec.msgpack.encode([[*msgspec.msgpack.decode(encode_message(PreVote(1, 2, 3, 4))), 5]])
    )
    assert vote == PreVote(1, 2, 3, 4)
    status = rows.DrainStatus("node1", True, 1, 0, 0, 2)
    assert validate([to_builtins(status) | {"newer": 1}], list[rows.DrainStatus]) == [status]


@needs_annotations
def test_regenerating_cannot_accept_a_change_of_a_released_format(tmp_path: Path) -> None:
    path = tmp_path / "schema.txt"
    assert "is new, but has the released format" in check(path, NEWEST_FORMAT, write=True)
    assert not path.exists()
    released = SCHEMA_PATH.read_text().replace("layout >BQI", "layout >BII")
    path.write_text(released)
    assert "changed from `layout >BII`" in check(path, NEWEST_FORMAT, write=True)
    assert path.read_text() == released


@needs_annotations
def test_forgotten_type_and_encoder_are_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    schema = {key: item for key, item in describe_product().items() if key[0] != "config.ClusterFile"}
    monkeypatch.setattr(sources, "DESCRIBED_ENCODERS", ())
    problems = "\n".join(find_undescribed(schema))
    assert "config.ClusterFile is a Struct or a TypedDict" in problems
    assert "credentials calls an encoder" in problems


def test_results_may_have_the_values_of_a_newer_release() -> None:
    node = {"id": 1, "name": "node1", "amqp": "", "state": "newer"}
    restriction = {"vhost": "/", "queue": "orders", "resource": "newer"}
    action = {"at": 1.0, "act": "newer", "user": "", "resource": "newer"}
    for kind, row in ((rows.Node, node), (rows.Restriction, restriction), (rows.ClientAction, action)):
        required = {field.name: field.annotation() for field in get_fields(kind) if field.annotation is str}
        assert to_builtins(msgspec.convert(required | row, kind)).items() >= row.items()


def test_log_polls_may_have_the_fields_of_a_newer_release() -> None:
    for value in (LogHead(1, 2, 3), ReadPosition(1, 2, 3)):
        assert validate([*to_builtins(value), "newer"], type(value)) == value
