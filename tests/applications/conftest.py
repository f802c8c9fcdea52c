from __future__ import annotations

import pytest

from tests.applications.catalog import unavailable_reason
from tests.prerequisites import skip_loudly


@pytest.fixture(scope="module", autouse=True)
def _require_frameworks() -> None:
    if reason := unavailable_reason():
        skip_loudly(reason)
