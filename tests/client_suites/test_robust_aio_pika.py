"""aio-pika's tests of connections that recover automatically."""

from __future__ import annotations

from pathlib import Path

from tests.client_suites import runner
from tests.client_suites.test_aio_pika import ROBUST_TESTS, run_suite


def test_robust_aio_pika_suite_passes(tmp_path: Path, record_property: runner.RecordProperty) -> None:
    run_suite(tmp_path, ROBUST_TESTS, 397, record_property)
