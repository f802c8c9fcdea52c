"""The timeline shows that a failed services process was replaced."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from brokers.models import Cluster
from mqconsole import replacements


def test_only_a_failed_process_is_recorded_and_only_once(row: Cluster, settings: Any, tmp_path: Path) -> None:
    settings.MQ_HOME = tmp_path
    with replacements.mark_running():
        replacements.record_replacements()
    replacements.record_replacements()
    assert not row.events.exists()
    with pytest.raises(RuntimeError), replacements.mark_running():
        raise RuntimeError
    replacements.record_replacements()
    replacements.record_replacements()
    assert "restarted after a crash or a hang" in row.events.get().text
