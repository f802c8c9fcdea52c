"""The prerequisite of all client suites."""

from __future__ import annotations

import pytest

from tests.cluster.machines import require_namespaces


@pytest.fixture(autouse=True)
def _namespaces() -> None:
    require_namespaces()
