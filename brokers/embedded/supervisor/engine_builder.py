"""``python -m brokers.embedded.supervisor.engine_builder``: compile the checkout's engine, unless it is current.

It prints the build's directory (``make compile``). With ``--background``, it runs at idle priority and prints one
line for the operator. See docs/design/performance.md#compiled-engine.
"""

from __future__ import annotations

import argparse
import fcntl
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from brokers.embedded.engine import ENGINE_VARIABLE
from brokers.embedded.engine.node.resource_limits import available_memory
from brokers.embedded.supervisor.child import (
    WITHOUT_CONSOLE_SECRETS,
    ProcessSpec,
    describe_exit,
    python_command,
)
from brokers.embedded.supervisor.engine_builds import (
    COMPILER_SCRIPT,
    TOOLS_LOCK,
    EngineBuilds,
    Sources,
    c_compiler,
    write_checksums,
)
from brokers.embedded.supervisor.supervisor import StartFailed, Supervisor
from brokers.system.files import locked

MAX_UNUSED_BUILDS: Final = 3
"""Older builds are deleted. A few remain, so that switching between branches needs no compilation."""
MIN_FREE_MEMORY_BYTES: Final = 1 << 30
"""The memory that a background build needs, and that each further compiler process gets."""

_MODULE: Final = "brokers.embedded.supervisor.engine_builder"
_LOG_NAME: Final = "compile.log"
_INTERPRETED: Final = "the engine stays interpreted"
_BUILD_NAME: Final = re.compile(r"[0-9a-f]+(\.failed\.log)?")
_IMPORT_CHECK: Final = (
    "from brokers.embedded.engine import build_info, node_main; assert build_info.BUILD == 'compiled'"
)


class BuildFailed(Exception):
    """No build was created. The message is one line with the cause and the remedy."""


async def build_in_background(supervisor: Supervisor) -> None:
    """Compile the engine if this checkout has no current build, and report the result. Cancel this to stop it."""
    builds = EngineBuilds()
    if not builds.is_enabled() or builds.select() is not None:
        return
    if obstacle := find_obstacle(builds):
        supervisor.report(f"{_INTERPRETED}: {obstacle}")
        return
    supervisor.report("compiling the engine in the background, at idle priority")
    spec = ProcessSpec("compile", python_command("-m", _MODULE, "--background"), WITHOUT_CONSOLE_SECRETS)
    try:
        supervisor.report(await supervisor.run_once(spec))
    except StartFailed as failure:
        supervisor.report(f"{_INTERPRETED}: {failure}")


def find_missing_compiler() -> str | None:
    """Return the advice for a machine without a C compiler or Python's headers, or None if it has both."""
    program = next(iter(shlex.split(c_compiler())), "cc")
    if shutil.which(program) is None:
        return f"the C compiler {program} is missing; install it (on Debian: gcc and libc6-dev)"
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        return "Python's headers are missing; install them (on Debian: python3.15-dev)"
    return None


def find_obstacle(builds: EngineBuilds) -> str | None:
    """Return the reason not to start a background build, or None if there is none."""
    if advice := find_missing_compiler():
        return advice
    try:
        builds.directory.mkdir(parents=True, exist_ok=True)
        (builds.directory / "lock").touch()
        failure_log = builds.failure_log(builds.read_sources().key)
    except OSError as error:
        return f"cannot use {error.filename}: {error.strerror}"
    if failure_log.exists():
        return _describe_failure(failure_log)
    if (free_bytes := _free_memory()) < MIN_FREE_MEMORY_BYTES:
        return (
            f"compiling needs {MIN_FREE_MEMORY_BYTES >> 20} MiB of memory, and {free_bytes >> 20} MiB are free; "
            "stop mqconsole and run 'make compile'"
        )
    return None


def build(builds: EngineBuilds) -> Path:
    """Return the build of the checkout's current sources, and create it if necessary.

    Waits for another process that is compiling. Raises BuildFailed or OSError.
    """
    builds.directory.mkdir(parents=True, exist_ok=True)
    with locked(builds.directory / "lock"):
        # The key and the compiler's input come from one reading, so later edits affect neither.
        sources = builds.read_sources()
        if existing := builds.find(sources.key):
            return existing
        if advice := find_missing_compiler():
            raise BuildFailed(advice)
        _prune(builds.directory)
        return _Compilation(builds, sources).run()


class _Compilation:
    """One attempt to create a build. The caller holds the lock on the directory of builds."""

    def __init__(self, builds: EngineBuilds, sources: Sources) -> None:
        self._builds = builds
        self._sources = sources
        self._staging = builds.directory / "staging"
        self._log = builds.directory / _LOG_NAME

    def run(self) -> Path:
        target = self._builds.directory / self._sources.key
        self._log.write_bytes(b"")
        _remove(self._staging)  # An interrupted attempt leaves it behind.
        try:
            for name, content in self._sources.files.items():
                (self._staging / name).parent.mkdir(parents=True, exist_ok=True)
                (self._staging / name).write_bytes(content)
            self._compile(self._install_tools())
            write_checksums(self._staging)
            _remove(target)  # It is damaged.
            self._staging.rename(target)
        finally:
            _remove(self._staging)
        _remove(self._builds.failure_log(target.name))
        return target

    def _install_tools(self) -> str:
        """Return an interpreter that has the pinned tools. The running environment is never changed."""
        lock = self._sources.files[TOOLS_LOCK]
        if _has_pinned_packages(lock.decode()):
            return sys.executable
        venv = self._builds.directory / "tools"
        stamp = venv / ".installed"
        # A virtual environment works only at its own path, and with its own interpreter.
        identity = f"{venv} {sys.version}\n".encode() + lock
        if not stamp.exists() or stamp.read_bytes() != identity:
            _remove(venv)
            setup = ("sh", self._builds.root / "requirements" / "setup.sh", venv, TOOLS_LOCK, "--no-compile")
            if self._execute(setup, {"PYTHON": sys.executable}) != 0:
                raise BuildFailed(
                    f"cannot install {TOOLS_LOCK} (see {self._log}); the next start tries again"
                )
            stamp.write_bytes(identity)
        return str(venv / "bin" / "python")

    def _compile(self, python: str) -> None:
        jobs = max(1, min(len(os.sched_getaffinity(0)), _free_memory() // MIN_FREE_MEMORY_BYTES))
        for command in (
            (python, COMPILER_SCRIPT, ".", f"--jobs={jobs}"),
            # Python never rewrites bytecode in this mode, so the checksums stay valid.
            (sys.executable, "-m", "compileall", "-q", "--invalidation-mode=unchecked-hash", "brokers"),
            (sys.executable, "-c", _IMPORT_CHECK),
        ):
            code = self._execute(command, {"PYTHONPATH": str(self._staging), ENGINE_VARIABLE: ""})
            if code < 0:  # The cause is not in the sources: most likely, it is the OOM killer.
                raise BuildFailed(f"the compiler {describe_exit(code)}; the next start tries again")
            if code > 0:
                failure_log = self._log.replace(self._builds.failure_log(self._sources.key))
                raise BuildFailed(_describe_failure(failure_log))

    def _execute(self, command: Sequence[str | Path], variables: Mapping[str, str]) -> int:
        with self._log.open("a", encoding="utf-8") as log:
            code = subprocess.call(
                command, cwd=self._staging, env={**os.environ, **variables}, stdout=log, stderr=log
            )
            log.write(f"{shlex.join(map(str, command))}: exit status {code}\n")
        return code


def _describe_failure(log: Path) -> str:
    return f"the compilation has failed (see {log}); to try again, run 'make compile'"


def _has_pinned_packages(lock: str) -> bool:
    from importlib import metadata  # The supervisor imports this module, and does not need it.

    pins = re.findall(r"^([\w.-]+)==(\S+)", lock, re.MULTILINE)
    try:
        return all(metadata.version(name) == version for name, version in pins)
    except metadata.PackageNotFoundError:
        return False


def _prune(directory: Path) -> None:
    """Delete all but the newest builds and failure logs. A process locks the build that it runs."""
    paths = [path for path in directory.iterdir() if _BUILD_NAME.fullmatch(path.name)]
    paths.sort(key=lambda path: path.stat().st_mtime_ns, reverse=True)
    for path in paths[MAX_UNUSED_BUILDS:]:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _remove(path)
        except BlockingIOError:
            continue
        finally:
            os.close(descriptor)


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def _free_memory() -> int:
    """Return the machine's available memory in bytes, but at most half of what the broker's cgroup may use."""
    match = re.search(r"^MemAvailable: +(\d+) kB", Path("/proc/meminfo").read_text(encoding="ascii"), re.M)
    return min(int(match[1]) << 10, available_memory() // 2) if match else 0


def _yield_to_other_processes() -> None:
    """Give this process and its children only idle CPU time, and make them the OOM killer's first choice."""
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))  # Linux derives the idle I/O class from it.
    Path("/proc/self/oom_score_adj").write_text("1000", encoding="ascii")
    # With autogroups, the policy applies only within this session, and the sessions share the CPU equally.
    autogroup = Path("/proc/self/autogroup")
    if autogroup.exists():
        autogroup.write_text("19", encoding="ascii")


def _run_in_background(builds: EngineBuilds) -> str:
    """Create the build, as the leader of a session. Return the line for the operator."""
    # If the supervisor is killed, only this process gets a signal, and the compilers would continue.
    signal.signal(signal.SIGTERM, lambda *_: os.killpg(os.getpid(), signal.SIGKILL))
    try:
        _yield_to_other_processes()
    except OSError as error:
        return f"{_INTERPRETED}: cannot lower the compiler's priority ({error}); run 'make compile'"
    try:
        build(builds)
    except (BuildFailed, OSError) as error:
        return f"{_INTERPRETED}: {error}"
    return "the engine is compiled; the nodes use it from their next start"


def main() -> None:
    parser = argparse.ArgumentParser(prog=f"python -m {_MODULE}", description=__doc__)
    parser.add_argument("--background", action="store_true", help="for the supervisor")
    if parser.parse_args().background:
        print(_run_in_background(EngineBuilds()))
        return
    builds = EngineBuilds()
    print(
        "Compiling the engine, unless it is current. This takes a few minutes.\n"
        f"The log is {builds.directory / _LOG_NAME}.\n"
        "If mqconsole is compiling at idle priority, this waits for it. To avoid that, stop mqconsole.",
        file=sys.stderr,
    )
    try:
        print(build(builds))
    except (BuildFailed, OSError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
