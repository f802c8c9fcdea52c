"""A data directory in an unsupported format is refused before anything is written to it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from brokers.embedded.engine import config as config_module
from brokers.embedded.engine.cluster_format import NEWEST_FORMAT, OLDEST_FORMAT
from brokers.embedded.engine.config import ClusterConfig, ClusterFile, ConfigError, JoinResponse
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.embedded.supervisor.home import HomeLock
from tests.timeouts import WAIT_TIMEOUT_S

INSTRUCTIONS = "Start the old version and run 'mqconsole backup create'"


def create_home(home: Path, version: int | None) -> None:
    """Create a home whose ``cluster.json`` has the format ``version``, or none like those before format 11."""
    path = ClusterConfig.path(ClusterConfig.ensure(home, 1).home)
    data = json.loads(path.read_text())
    del data["format"]
    path.write_text(json.dumps(data if version is None else {**data, "format": version}))
    home.chmod(0o755)  # A start would close it to other users.


def file_states(home: Path) -> dict[Path, tuple[int, int, int, bytes]]:
    states = {}
    for path in (home, *home.rglob("*")):
        status = path.stat()
        content = path.read_bytes() if path.is_file() else b""
        states[path] = status.st_mode, status.st_mtime_ns, status.st_ctime_ns, content
    return states


@pytest.mark.parametrize(
    ("version", "remedy"),
    [
        (None, INSTRUCTIONS),
        (OLDEST_FORMAT - 1, INSTRUCTIONS),
        (NEWEST_FORMAT + 1, "the version that wrote it"),
    ],
)
def test_home_is_neither_locked_nor_loaded(tmp_path: Path, version: int | None, remedy: str) -> None:
    create_home(tmp_path, version)
    before = file_states(tmp_path)
    with pytest.raises(ConfigError, match=remedy):
        HomeLock.acquire(tmp_path, "run")
    with pytest.raises(ConfigError, match=remedy):
        ClusterConfig.ensure(tmp_path, 3)
    assert file_states(tmp_path) == before


def test_settings_of_the_console_are_not_loaded(tmp_path: Path) -> None:
    create_home(tmp_path, None)
    before = file_states(tmp_path)
    result = subprocess.run(
        [sys.executable, "-c", "import mqconsole.settings"],
        cwd=PROJECT_ROOT,
        env={**os.environ, "MQ_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
    )
    assert INSTRUCTIONS in result.stderr
    assert file_states(tmp_path) == before


def test_raised_format_is_never_lowered(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    stale = ClusterConfig.ensure(tmp_path, 1)
    assert stale.format == NEWEST_FORMAT
    monkeypatch.setattr(config_module, "NEWEST_FORMAT", NEWEST_FORMAT + 1)
    assert ClusterConfig.ensure(tmp_path, 2).format == NEWEST_FORMAT
    stale.record_format(NEWEST_FORMAT + 1)
    assert len(ClusterConfig.load(tmp_path).nodes) == 2
    stale.record_format(NEWEST_FORMAT)
    stale.save()
    ClusterConfig.mark_lost(tmp_path, {"node9": 9})
    assert ClusterConfig.load(tmp_path).format == NEWEST_FORMAT + 1


def test_release_that_drops_a_format_opens_only_raised_homes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = ClusterConfig.ensure(tmp_path, 1)
    for name in ("OLDEST_FORMAT", "NEWEST_FORMAT"):
        monkeypatch.setattr(config_module, name, NEWEST_FORMAT + 1)
    with pytest.raises(ConfigError, match="Upgrade one release at a time"):
        ClusterConfig.load(tmp_path)
    config.record_format(NEWEST_FORMAT + 1)
    assert ClusterConfig.load(tmp_path).format == NEWEST_FORMAT + 1


def test_joining_machine_takes_the_format_of_the_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = ClusterConfig.ensure(tmp_path / "member", 1)
    content = msgspec.json.decode(ClusterConfig.path(config.home).read_bytes(), type=ClusterFile)
    response = JoinResponse(config=content, secret=config.secret().hex(), files={})
    newer_content = msgspec.structs.replace(content, format=NEWEST_FORMAT + 1)
    with pytest.raises(ConfigError, match="install the cluster's version"):
        ClusterConfig.join(tmp_path / "new", msgspec.structs.replace(response, config=newer_content))
    assert not (tmp_path / "new").exists()
    monkeypatch.setattr(config_module, "NEWEST_FORMAT", NEWEST_FORMAT + 1)
    assert ClusterConfig.join(tmp_path / "new", response).format == NEWEST_FORMAT
