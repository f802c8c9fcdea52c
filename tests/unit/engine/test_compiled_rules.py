"""The engine contains no construct that is known to behave differently when compiled."""

from __future__ import annotations

import re

import pytest
from mypyc.primitives import bytes_ops, registry

from compile_engine import COMPILED_MODULES, ENGINE, SOURCE_ROOT
from tests.compiled_rules import find_problems

pytestmark = pytest.mark.slow


def test_the_engine_follows_the_rules() -> None:
    sources = {
        ".".join(path.relative_to(SOURCE_ROOT).with_suffix("").parts): path.read_text()
        for path in (SOURCE_ROOT / ENGINE).rglob("*.py")
    }
    compiled = {module: sources.pop(module) for module in COMPILED_MODULES}
    problems = find_problems(compiled, sources)
    assert not problems, "\n".join(problems)


def test_the_replaced_bytes_operations_only_borrow_their_operands() -> None:
    """Otherwise ``BYTES_FLAGS`` would leak message bodies after an upgrade of mypyc."""
    (concat,) = (op for op in registry.binary_ops["+"] if op.c_function_name == "CPyBytes_Concat")
    assert bytes_ops.bytes_slice_op.c_function_name == "CPyBytes_GetSlice"
    assert not concat.steals
    assert not bytes_ops.bytes_slice_op.steals


def test_make_compile_uses_the_same_packages_as_a_release() -> None:
    release, development = (
        set(re.findall(r"^\S+==\S+", (SOURCE_ROOT / "requirements" / name).read_text(), re.MULTILINE))
        for name in ("compile.lock", "dev.lock")
    )
    assert set() < release <= development


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("def f(a): return (x for x in a)", "becomes a list"),
        ("islice((x for x in a), 3)", "becomes a list"),
        ("def f(a: tuple[int, int], b): return a is b", "no identity"),
        ("def f(a: float | None, b): return b is not a", "no identity"),
        ("class A:\n def f(self): self.a = (1, 2)\n def g(self, b): return self.a is b", "no identity"),
        ("for x in self.a: self.a.discard(x)", "changes during iteration"),
        ("class A:\n @cached_property\n def f(self): ...", "cached_property"),
        ("class A:\n def __len__(self): ...", "define __bool__"),
        ("for x in range(a, b): a = b = x", "assigning b changes the running loop"),
        ("for i, x in enumerate(a): a = []", "running loop"),
        ("for a in a.values(): ...", "running loop"),
        ("a + (a := 5)", "earlier operand"),
        ("async def f(a, b): await asyncio.gather(a, b)", "returns a list"),
        ("def f(a):\n with a: yield", "skips its cleanup"),
        ("def f(a):\n try: yield\n finally: a.close()", "skips its cleanup"),
        ("def f(a): del a", "does not release"),
        ("a.__dict__", "__dict__"),
        ("@dataclass\nclass A:\n _: KW_ONLY", "KW_ONLY"),
        ("if TYPE_CHECKING:\n from b import B\n@dataclass\nclass A:\n b: B", "not defined yet"),
        ("class A(NamedTuple):\n b: B\nclass B: ...", "not defined yet"),
        ("class A(defaultdict[int, int]): ...", "base class defaultdict"),
        ("class A(msgspec.Struct): ...", "base class Struct"),
        ("class A:\n def f(self): ...\n g = f", "method alias"),
        ("def f(a): g(a)\ndef g(a): f(a)", "recursion"),
        ("class A:\n def f(self): self.f()", "recursion"),
    ],
)
def test_a_construct_is_reported_only_in_a_compiled_module(source: str, expected: str) -> None:
    (problem,) = find_problems({"hot": source}, {})
    assert expected in problem
    assert find_problems({}, {"cold": source}) == []


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("class B(Channel): ...", "interpreted subclass"),
        ("a: WeakKeyDictionary[Channel, int]", "weak references"),
        ("a: WeakValueDictionary[int, Channel]", "weak references"),
        ("class Client(Protocol): ...\na = WeakSet[Client]()", "weak references"),
        ("from weakref import ref", "weakly referenced"),
        ("import copy", "copied"),
        ("cast('bytes', memoryview(a))", "despite the cast"),
    ],
)
def test_misuse_of_compiled_code_is_reported_in_an_interpreted_module(source: str, expected: str) -> None:
    (problem,) = find_problems({"hot": "class Channel: ..."}, {"cold": f"from hot import Channel\n{source}"})
    assert expected in problem
