"""A pytest plugin that reruns an integration test once if it only timed out.

pytest-rerunfailures performs the rerun. This module decides which failures qualify, because the library's own
filters let a timeout hide an assertion that failed just before it. See docs/internals/testing.md.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import pytest

from tests.tiers import INTEGRATION, tier_of
from tests.timeouts import ReadinessTimeout

_HAS_ONLY_TIMED_OUT: Final = pytest.StashKey[bool]()


def _is_startup_timeout(error: BaseException) -> bool:
    """Return whether ``error`` is a timeout that cannot be the symptom of a lost message.

    That excludes socket reads, subprocesses and clicks: each of them may be waiting for a message or a confirm.
    """
    # Imported late, so that runs without failures do not pay for it.
    from pika.adapters.utils.connection_workflow import AMQPConnectorStackTimeout
    from playwright.sync_api import TimeoutError as PlaywrightTimeout

    if isinstance(error, PlaywrightTimeout):
        return str(error).startswith(("BrowserType.launch", "Page.goto", "Page.reload"))
    return isinstance(error, ReadinessTimeout | AMQPConnectorStackTimeout)


def is_rerunnable(error: BaseException) -> bool:
    """Return whether ``error`` is a rerunnable timeout that does not hide an earlier failure.

    A timeout in a ``finally`` block or in ``__exit__`` replaces the exception that was propagating, so every
    exception in the chain must be a timeout too.
    """
    if not _is_startup_timeout(error):
        return False
    earlier = error.__context__
    while earlier is not None and (_is_startup_timeout(earlier) or isinstance(earlier, TimeoutError)):
        earlier = earlier.__context__
    return earlier is None


def _has_only_timed_out(item: pytest.Item) -> bool:
    # A failure without an exception, such as a strict xfail that passes, is not a timeout.
    return item.stash.get(_HAS_ONLY_TIMED_OUT, False)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for item in items:
        if item.get_closest_marker("flaky"):
            raise pytest.UsageError(f"{item.nodeid}: the flaky marker bypasses the rerun policy; remove it")
        if tier_of(item) == INTEGRATION and INTEGRATION in (config.getoption("tier") or ()):
            item.add_marker(pytest.mark.flaky(reruns=1, condition=partial(_has_only_timed_out, item)))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    """Rule out a rerun if setup, call or teardown raised anything other than a rerunnable timeout."""
    if call.excinfo is not None and item.get_closest_marker("flaky"):
        were_timeouts = item.stash.get(_HAS_ONLY_TIMED_OUT, True)
        item.stash[_HAS_ONLY_TIMED_OUT] = were_timeouts and is_rerunnable(call.excinfo.value)


@pytest.hookimpl(tryfirst=True, optionalhook=True)
def pytest_handlecrashitem() -> bool:
    """Keep pytest-rerunfailures from rerunning a test that crashed its worker. The first result ends this hook."""
    return True


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Name every test that was rerun, with the timeout that caused it."""
    stats = terminalreporter.stats
    reruns = {report.nodeid: report for report in reversed(stats.get("rerun", []))}
    if not reruns:
        return
    failed = {report.nodeid for outcome in ("failed", "error") for report in stats.get(outcome, [])}
    terminalreporter.section("tests rerun after a timeout", yellow=True)
    for nodeid, report in sorted(reruns.items()):
        crash = getattr(report.longrepr, "reprcrash", None)
        reason = crash.message.partition("\n")[0] if crash else "timeout"
        terminalreporter.line(f"{'FAILED TWICE' if nodeid in failed else 'FLAKY'} {nodeid} - {reason:.200}")
