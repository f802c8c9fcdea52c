"""The package tables in docs/internals/architecture.md agree with the import contracts."""

from __future__ import annotations

import re
import tomllib

import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT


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
