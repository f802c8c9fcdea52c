"""A pytest plugin that assigns every test to one tier, and selects tiers with ``--tier``.

A test runs in the tier of its folder, or one tier later if it is marked ``slow``. See docs/internals/testing.md.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Final

import pytest

FAST: Final = "fast"
INTEGRATION: Final = "integration"
EXTENDED: Final = "extended"
TIERS: Final = (FAST, INTEGRATION, EXTENDED)
SLOW: Final = "slow"

FOLDER_TIERS: Final = {
    "containers": INTEGRATION,
    "packaging": INTEGRATION,
    "peers": INTEGRATION,
    "client_suites": EXTENDED,
    "applications": INTEGRATION,
    "browser": INTEGRATION,
    "cluster": INTEGRATION,
    "isolation": INTEGRATION,
    "sim": INTEGRATION,
    "upgrade": FAST,
    "smoke": FAST,
    "console": FAST,
    "unit": FAST,
}
"""The tier of each folder in ``tests/``. Folders run in this order: slow files first, so that all workers finish at
about the same time."""

_SLOW_MODULE: Final = re.compile(rf"^pytestmark = .*\bpytest\.mark\.{SLOW}\b", re.MULTILINE)


def selected_tiers(config: pytest.Config) -> tuple[str, ...]:
    """Return the ``--tier`` options. The default is all tiers if paths were given, otherwise the fast tier."""
    default = TIERS if config.args_source is pytest.Config.ArgsSource.ARGS else (FAST,)
    return tuple(config.getoption("tier") or default)


def tier_of(item: pytest.Item) -> str:
    return _find_tier(folder_of(item.path, item.config), is_slow=item.get_closest_marker(SLOW) is not None)


def _find_tier(folder: str, *, is_slow: bool) -> str:
    tier = FOLDER_TIERS.get(folder, FAST)
    if not is_slow:
        return tier
    return INTEGRATION if tier == FAST else EXTENDED


@cache
def folder_of(path: Path, config: pytest.Config) -> str:
    """Return the first component of ``path`` below ``tests/``, or an empty string for any other path."""
    tests = config.rootpath / "tests"
    return path.relative_to(tests).parts[0] if tests in path.parents else ""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        action="append",
        choices=TIERS,
        help="run only the tests of this tier; repeatable (default: fast, or all tiers if paths are given)",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"{SLOW}: runs a test one tier later than its folder")


def pytest_report_header(config: pytest.Config) -> str:
    return f"tiers: {', '.join(selected_tiers(config))}"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the folders and modules of later tiers, whose dependencies may not be installed.

    The marker only moves tests to a later tier, so no test is missed.
    """
    is_slow = collection_path.suffix == ".py" and bool(
        _SLOW_MODULE.search(collection_path.read_text(encoding="utf-8"))
    )
    tier = _find_tier(folder_of(collection_path, config), is_slow=is_slow)
    return True if TIERS.index(tier) > max(map(TIERS.index, selected_tiers(config))) else None


@pytest.hookimpl(tryfirst=True)
def pytest_pycollect_makemodule(module_path: Path, parent: pytest.Collector) -> None:
    """Report a test file outside the known folders as a collection error."""
    if folder_of(module_path, parent.config) not in FOLDER_TIERS:
        raise parent.CollectError(
            f"{module_path} belongs to no tier: move it, or add its folder to FOLDER_TIERS in tests/tiers.py"
        )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    selected = selected_tiers(config)
    is_worker = hasattr(config, "workerinput")
    if selected == TIERS and not is_worker:  # The paths run in the given order.
        return
    config.hook.pytest_deselected(items=[item for item in items if tier_of(item) not in selected])
    folders = list(FOLDER_TIERS)
    # The files that share a cluster run together, because an idle cluster uses a tenth of a core.
    sharing = {item.path for item in items if "_reusable_clusters" in getattr(item, "fixturenames", ())}
    items[:] = sorted(
        (item for item in items if tier_of(item) in selected),
        key=lambda item: (folders.index(folder_of(item.path, config)), item.path in sharing),
    )
