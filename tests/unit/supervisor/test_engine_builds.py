"""A checkout runs the compiled build of exactly its current sources, or else the interpreted engine.

The checkout here is tiny, and its compiler script links one empty C file. tests/packaging builds the real engine.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest

from brokers.embedded.engine import ENGINE_VARIABLE
from brokers.embedded.supervisor import engine_builder
from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.embedded.supervisor.engine_builder import MAX_UNUSED_BUILDS, BuildFailed, build, find_obstacle
from brokers.embedded.supervisor.engine_builds import (
    COMPILER_SCRIPT,
    SHARED_LIBRARY,
    TOOLS_LOCK,
    EngineBuilds,
    write_checksums,
)
from brokers.system.environment import ConfigError
from tests.prerequisites import require_program

pytestmark = pytest.mark.slow

ENGINE: Final = "brokers/embedded/engine"
CONSTANTS: Final = f"{ENGINE}/constants.py"
SCRIPT: Final = f"""
import os, pathlib, subprocess
exec(os.environ.get("DURING_BUILD", ""))
subprocess.run(["gcc", "-shared", "-x", "c", os.devnull, "-o", "{SHARED_LIBRARY}"], check=True)
pathlib.Path("{ENGINE}/build_info.py").write_text("BUILD = 'compiled'")
"""
FILES: Final = {
    COMPILER_SCRIPT: SCRIPT,
    TOOLS_LOCK: "",
    "brokers/__init__.py": "",
    "brokers/embedded/__init__.py": "",
    "brokers/system/files.py": "",
    "brokers/features/page.py": "",
    f"{ENGINE}/__init__.py": (PROJECT_ROOT / ENGINE / "__init__.py").read_text(),
    f"{ENGINE}/build_info.py": "BUILD = 'interpreted'",
    f"{ENGINE}/node_main.py": "",
    CONSTANTS: "LIMIT = 1",
}


@pytest.fixture
def builds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> EngineBuilds:
    require_program("gcc", "gcc")
    monkeypatch.delenv("MQCONSOLE_BUILD")
    monkeypatch.delenv(ENGINE_VARIABLE, raising=False)
    monkeypatch.setattr(engine_builder, "MIN_FREE_MEMORY_BYTES", 1)
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return EngineBuilds(tmp_path, tmp_path / "build")


def edit(builds: EngineBuilds, name: str = CONSTANTS) -> None:
    with (builds.root / name).open("a") as file:
        file.write("\n")


@pytest.mark.parametrize("name", [CONSTANTS, "brokers/system/files.py", COMPILER_SCRIPT, TOOLS_LOCK])
def test_build_is_used_only_while_its_sources_are_unchanged(builds: EngineBuilds, name: str) -> None:
    assert builds.select() is None
    directory = build(builds)
    edit(builds, "brokers/features/page.py")
    (builds.root / ENGINE / ".#constants.py").symlink_to("the lock of an editor")
    assert builds.select() == directory

    edit(builds, name)
    assert builds.select() is None
    (builds.root / name).write_text(FILES[name])
    assert builds.select() == directory


def test_another_python_or_other_flags_need_another_build(builds: EngineBuilds) -> None:
    build(builds)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "version", "3.11.0")
        assert builds.select() is None
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CFLAGS", "-O0 -g")
        assert builds.select() is None


def test_edit_during_a_build_does_not_reach_it(builds: EngineBuilds, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DURING_BUILD", f"pathlib.Path('{builds.root / CONSTANTS}').write_text('LIMIT = 2')")
    key = builds.read_sources().key

    directory = build(builds)

    assert directory.name == key
    assert (directory / CONSTANTS).read_text() == "LIMIT = 1"
    assert builds.select() is None


def test_selection_does_not_read_a_large_file_at_once(builds: EngineBuilds) -> None:
    size_bytes = 8 << 20
    directory = build(builds)
    (directory / "large").write_bytes(bytes(size_bytes))
    (directory / "checksums.json").unlink()
    write_checksums(directory)

    tracemalloc.start()
    try:
        assert builds.select() == directory
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < size_bytes / 2


def test_concurrent_builds_compile_once(builds: EngineBuilds, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DURING_BUILD", f"os.mkdir('{builds.root / 'fails-the-second-time'}')")
    with ThreadPoolExecutor() as pool:
        assert set(pool.map(build, [builds] * 3)) == {builds.select()}


@pytest.mark.parametrize("damage", ["changed", "missing", "unloadable"])
def test_damaged_build_is_ignored_and_replaced(builds: EngineBuilds, damage: str) -> None:
    directory = build(builds)
    if damage == "changed":
        (directory / CONSTANTS).write_text("LIMIT = 3")
    elif damage == "missing":
        shutil.rmtree(directory / "brokers")
    else:
        (directory / SHARED_LIBRARY).write_text("for another machine")
        (directory / "checksums.json").unlink()
        write_checksums(directory)

    assert builds.select() is None
    assert build(builds) == builds.select() == directory


@pytest.mark.parametrize(
    "fault", ["exit('broken')", f"pathlib.Path('{ENGINE}/node_main.py').write_text('broken')"]
)
def test_failed_build_is_repeated_only_on_request_or_after_an_edit(
    builds: EngineBuilds, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setenv("DURING_BUILD", fault)
    log = builds.failure_log(builds.read_sources().key)

    with pytest.raises(BuildFailed, match=str(log)) as failure:
        build(builds)

    assert "broken" in log.read_text()
    assert builds.select() is None
    assert find_obstacle(builds) == str(failure.value)
    edit(builds)
    assert find_obstacle(builds) is None
    (builds.root / CONSTANTS).write_text(FILES[CONSTANTS])
    monkeypatch.delenv("DURING_BUILD")
    assert build(builds) == builds.select()
    assert not log.exists()


def test_killed_compiler_is_tried_again(builds: EngineBuilds, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DURING_BUILD", "os.kill(os.getpid(), 9)")
    with pytest.raises(BuildFailed, match="killed by SIGKILL"):
        build(builds)
    assert find_obstacle(builds) is None


def test_unavailable_tools_are_tried_again(builds: EngineBuilds, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copy(PROJECT_ROOT / "requirements" / "setup.sh", builds.root / "requirements")
    (builds.root / TOOLS_LOCK).write_text(f"mypy==0.0.0 --hash=sha256:{'0' * 64}")
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    with pytest.raises(BuildFailed, match=f"cannot install {TOOLS_LOCK}"):
        build(builds)
    assert "mypy==0.0.0" in (builds.directory / "compile.log").read_text()
    assert find_obstacle(builds) is None


def test_obstacles_are_named(builds: EngineBuilds, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine_builder, "MIN_FREE_MEMORY_BYTES", 1 << 60)
    assert "MiB of memory" in str(find_obstacle(builds))
    unwritable = EngineBuilds(builds.root, Path("/proc/build"))  # Permissions would not stop root.
    assert "cannot use /proc/build" in str(find_obstacle(unwritable))
    monkeypatch.setattr("sysconfig.get_path", lambda name: str(builds.root))
    assert "headers are missing" in str(find_obstacle(builds))
    monkeypatch.setenv("CC", "missing-cc -pipe")
    assert "compiler missing-cc is missing" in str(find_obstacle(builds))


def test_variable_selects_the_interpreted_engine(
    builds: EngineBuilds, monkeypatch: pytest.MonkeyPatch
) -> None:
    build(builds)
    monkeypatch.setenv("MQCONSOLE_BUILD", "interpreted")
    assert builds.select() is None
    monkeypatch.setenv("MQCONSOLE_BUILD", "no")
    with pytest.raises(ConfigError, match="MQCONSOLE_BUILD is 'no'"):
        builds.select()


def test_old_builds_are_deleted_unless_a_process_runs_them(builds: EngineBuilds) -> None:
    running = build(builds)
    script = "from brokers.embedded.engine.build_info import BUILD; print(BUILD); input()"
    with subprocess.Popen(
        [sys.executable, "-u", "-c", script],
        cwd=builds.root,
        env={**os.environ, ENGINE_VARIABLE: str(running)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"compiled\n"
        later = []
        for _ in range(MAX_UNUSED_BUILDS + 2):
            edit(builds)
            later.append(build(builds))
        process.communicate(b"\n")

    assert {path for path in builds.directory.iterdir() if path.is_dir()} == {running, *later[1:]}
