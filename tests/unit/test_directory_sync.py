"""A new directory counts as created only after its name is durable."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from brokers.system.directories import create_directory


def test_a_failed_sync_is_repeated(tmp_path: Path) -> None:
    sync = Mock(side_effect=[OSError("sync failed"), None])
    with pytest.raises(OSError, match="sync failed"):
        create_directory(tmp_path / "new", sync=sync)
    create_directory(tmp_path / "new", sync=sync)
    assert sync.call_count == 2
