"""The package tables in docs/internals/architecture.md agree with the import contracts, and code is not dense."""

from __future__ import annotations

import ast
import re
import tomllib
from typing import Final

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT

PAIRS: Final = {
    ("first", "end"),
    ("first", "last"),
    ("host", "port"),
    ("low", "high"),
    ("start", "end"),
    ("start", "stop"),
    ("vhost", "name"),
    ("width", "height"),
    ("x", "y"),
}
"""The names that form one value, and so may be assigned or compared together."""


def documented_packages(heading: str, prefix: str) -> list[str]:
    """Return the packages in the table whose first column has ``heading``, from top to bottom."""
    text = (PROJECT_ROOT / "docs/internals/architecture.md").read_text(encoding="utf-8")
    table = text.partition(f"| {heading} | Content |\n| --- | --- |\n")[2].partition("\n\n")[0]
    names = []
    for line in table.splitlines():
        names += [prefix + name for name in re.findall("`(.+?)`", line.split("|")[1])]
    return names


@pytest.mark.parametrize(
    ("contract", "heading", "prefix"),
    [
        ("Top-level packages are layered", "Package", ""),
        ("The brokers app is layered", "Package", ""),
        ("The engine is layered", "Package in `brokers.embedded.engine`", "brokers.embedded.engine."),
    ],
)
def test_packages_are_documented_in_the_order_of_their_layers(
    contract: str, heading: str, prefix: str
) -> None:
    project = tomllib.loads((PROJECT_ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    [layers] = (
        item["layers"] for item in project["tool"]["importlinter"]["contracts"] if item["name"] == contract
    )
    layer_of = {name: number for number, layer in enumerate(layers) for name in re.findall(r"[\w.]+", layer)}
    documented = [name for name in documented_packages(heading, prefix) if name in layer_of]
    assert documented == sorted(documented, key=layer_of.__getitem__)
    packages = {name for name in layer_of if (PROJECT_ROOT / name.replace(".", "/") / "__init__.py").exists()}
    assert packages - {"brokers"} <= set(documented)


def find_dense_pattern(node: ast.AST) -> str | None:
    """Return the advice for ``node`` if it breaks a rule in the section "Writing rules" of CONTRIBUTING.md."""
    match node:
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)) if are_separable(targets, values):
            return "write one assignment for each target" if are_independent(targets, values) else None
        case ast.Assert(ast.Compare(ast.Tuple(actual), [ast.Eq()], [ast.Tuple(expected)])):
            return "write one assertion for each value" if are_separable(actual, expected) else None
        case ast.Starred(ast.Tuple([_, *_]) | ast.List([_, *_]), ast.Load()):
            return "pass keyword arguments, or list the items without a starred tuple"
        case ast.BinOp(left, ast.Add() | ast.Sub() | ast.Mult(), right) if is_boolean(left) or is_boolean(
            right
        ):
            return "use a conditional expression instead of arithmetic with a boolean"
        case ast.AugAssign(_, ast.Add() | ast.Sub() | ast.Mult(), value) if is_boolean(value):
            return "use an if statement instead of arithmetic with a boolean"
    return None


def are_separable(left: list[ast.expr], right: list[ast.expr]) -> bool:
    if (
        len(left) != len(right)
        or len(left) < 2
        or any(isinstance(item, ast.Starred) for item in left + right)
    ):
        return False
    names = tuple(ast.unparse(item).rpartition(".")[2].lstrip("_") for item in left)
    return names not in PAIRS


def are_independent(targets: list[ast.expr], values: list[ast.expr]) -> bool:
    """Return whether no value can observe the assignment of an earlier target, and this is no swap."""
    if set(map(ast.unparse, targets)) & set(map(ast.unparse, values)):
        return False
    for number, target in enumerate(targets):
        later_nodes = [node for value in values[number + 1 :] for node in ast.walk(value)]
        if isinstance(target, ast.Name):
            if any(isinstance(node, ast.Name) and node.id == target.id for node in later_nodes):
                return False
        elif not all(isinstance(value, ast.Constant) for value in values[number + 1 :]):
            return False
    return True


def is_boolean(node: ast.expr) -> bool:
    match node:
        case ast.Compare() | ast.UnaryOp(ast.Not()) | ast.Call(ast.Name("bool" | "isinstance")):
            return True
        case ast.Name(name) | ast.Attribute(_, name):
            return name.lstrip("_").startswith(("is_", "has_"))
    return False


@pytest.mark.parametrize(
    ("source", "is_dense"),
    [
        ("lines, risks = [], find()", True),
        ("self.node, self.since = node, None", True),
        ("old, new = new, old", False),
        ("pending, self.pending = self.pending, []", False),
        ("self._host, self._port = name, 5672", False),
        ("assert (is_open, count) == (True, 100)", True),
        ("assert parse(text) == ('a', 1)", False),
        ("cls(*(home, name), *(host, port))", True),
        ("cls(*(row.name for row in rows))", False),
        ("'s' * (count > 1)", True),
        ("count += queue.is_full", True),
        ("sum(queue.is_full for queue in queues)", False),
    ],
)
def test_dense_patterns_are_recognized(source: str, is_dense: bool) -> None:
    assert any(map(find_dense_pattern, ast.walk(ast.parse(source)))) == is_dense


@pytest.mark.slow
@pytest.mark.parametrize("package", ["brokers", "monitoring", "mqconsole", "tests"])
def test_each_statement_does_one_thing(package: str) -> None:
    problems = [
        f"{path.relative_to(PROJECT_ROOT)}:{node.lineno}: {advice}"
        for path in sorted((PROJECT_ROOT / package).rglob("*.py"))
        if "migrations" not in path.parts
        for node in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(node, ast.stmt | ast.BinOp | ast.Starred) and (advice := find_dense_pattern(node))
    ]
    assert not problems, "\n".join(problems)
