"""A pytest plugin that assigns every test to exactly one tier and selects a tier with ``--tier``.

A test belongs to the tier of its folder, unless a marker with the name of a later tier moves it there.
See docs/testing.md.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Final

import pytest

FAST: Final = "fast"
INTEGRATION: Final = "integration"
EXTENDED: Final = "extended"
SOAK: Final = "soak"
TIERS: Final = (FAST, INTEGRATION, EXTENDED, SOAK)
ALL: Final = "all"

FOLDER_TIERS: Final = {
    "peers": INTEGRATION,
    "containers": INTEGRATION,
    "browser": INTEGRATION,
    "packaging": INTEGRATION,
    "cluster": INTEGRATION,
    "smoke": FAST,
    "sim": FAST,
    "console": FAST,
    "unit": FAST,
}
"""The default tier of each folder in ``tests/``. Folders run in this order: slow files first, so that all workers
finish at about the same time."""


def selected_tier(config: pytest.Config) -> str:
    """Return the ``--tier`` option. The default is all tiers if paths were given, otherwise the fast tier."""
    default = ALL if config.args_source is pytest.Config.ArgsSource.ARGS else FAST
    return str(config.getoption("tier") or default)


def tier_of(item: pytest.Item) -> str:
    """Return the latest tier among the test's folder and markers."""
    marked = [tier for tier in TIERS[1:] if item.get_closest_marker(tier)]
    return max([FOLDER_TIERS[_folder_of(item.path, item.config)], *marked], key=TIERS.index)


@cache
def _folder_of(path: Path, config: pytest.Config) -> str:
    """Return the first component of ``path`` below ``tests/``, or an empty string for any other path."""
    tests = config.rootpath / "tests"
    return path.relative_to(tests).parts[0] if tests in path.parents else ""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        choices=(*TIERS, ALL),
        help="run only the tests of this tier (default: fast, or all if paths are given)",
    )


def pytest_configure(config: pytest.Config) -> None:
    for tier in TIERS[1:]:
        config.addinivalue_line("markers", f"{tier}: moves a test to the {tier} tier")


def pytest_report_header(config: pytest.Config) -> str:
    return f"tier: {selected_tier(config)}"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the folders of later tiers. Markers only move tests to a later tier, so no test is missed."""
    selected = selected_tier(config)
    default = FOLDER_TIERS.get(_folder_of(collection_path, config), FAST)
    return True if selected != ALL and TIERS.index(default) > TIERS.index(selected) else None


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makemodule(module_path: Path, parent: pytest.Collector) -> None:
    """Report a test file outside the known folders as a collection error."""
    if _folder_of(module_path, parent.config) not in FOLDER_TIERS:
        raise parent.CollectError(
            f"{module_path} belongs to no tier: move it, or add its folder to FOLDER_TIERS in tests/tiers.py"
        )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selected = selected_tier(config)
    if selected == ALL:
        return
    config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != selected])
    folders = list(FOLDER_TIERS)
    # The files that share a cluster run together, because an idle cluster uses a tenth of a core.
    sharing = {item.path for item in items if "_reusable_clusters" in getattr(item, "fixturenames", ())}
    items[:] = sorted(
        (item for item in items if tier_of(item) == selected),
        key=lambda item: (folders.index(_folder_of(item.path, config)), item.path in sharing),
    )
