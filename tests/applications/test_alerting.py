"""The incidents that the alert catalog replays, with the real applications and in real time."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.applications import alerting
from tests.applications.recordings import Recording

pytestmark = pytest.mark.slow


def test_each_incident_notifies_once_and_ends_with_its_remedy(tmp_path: Path) -> None:
    assert alerting.run("incidents", tmp_path, Recording()) == []
