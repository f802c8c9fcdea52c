"""The compiled builds of a checkout's engine, and the choice of the build that a node runs.

A build is a copy of the engine's sources with their extension modules. Its name is a hash of everything that
the compiler reads, so an edited checkout finds no build instead of an outdated one.

See docs/design/performance.md#compiled-engine.
"""

from __future__ import annotations

import hashlib
import json
import os
import platform
import subprocess
import sys
import sysconfig
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import Final

from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.system.environment import ConfigError
from brokers.text.json_input import load_json

COMPILER_SCRIPT: Final = "compile_engine.py"
TOOLS_LOCK: Final = "requirements/compile.lock"
SOURCE_PATTERNS: Final = (
    COMPILER_SCRIPT,
    TOOLS_LOCK,
    # mypyc also copies constants and types from interpreted modules. The engine may import only these packages.
    "brokers/__init__.py",
    "brokers/embedded/__init__.py",
    "brokers/embedded/engine/**/*.py",
    "brokers/system/**/*.py",
    "brokers/text/**/*.py",
)
SHARED_LIBRARY: Final = f"brokers/embedded/engine/native__mypyc{EXTENSION_SUFFIXES[0]}"
CHECKSUMS_FILE: Final = "checksums.json"
LOAD_TIMEOUT_S: Final = 10.0
_READ_BYTES: Final = 65_536


@dataclass(frozen=True, slots=True)
class Sources:
    """The content of the compiler's input files, by their paths relative to the checkout."""

    files: Mapping[str, bytes]

    @property
    def key(self) -> str:
        """The name of the build that this interpreter and the configured compiler create from the files."""
        toolchain = (sys.version, EXTENSION_SUFFIXES, platform.libc_ver(), c_compiler(), os.getenv("CFLAGS"))
        digest = hashlib.sha256(repr(toolchain).encode())
        for name, content in sorted(self.files.items()):
            digest.update(repr((name, len(content))).encode())
            digest.update(content)
        return digest.hexdigest()[:20]


@dataclass(frozen=True, slots=True)
class EngineBuilds:
    """The builds in ``directory``, of the checkout ``root``."""

    root: Path = PROJECT_ROOT
    directory: Path = PROJECT_ROOT / "build" / "engine"

    def is_enabled(self) -> bool:
        """Return whether this is a checkout, and no variable selects the engine. Raises ConfigError."""
        requested = os.getenv("MQCONSOLE_BUILD") or "compiled"
        if requested not in ("compiled", "interpreted"):
            raise ConfigError(f"MQCONSOLE_BUILD is {requested!r}; set it to compiled or interpreted")
        is_checkout = (self.root / COMPILER_SCRIPT).is_file()
        return is_checkout and requested == "compiled" and not os.getenv("MQCONSOLE_ENGINE")

    def read_sources(self) -> Sources:
        """Read the checkout's current files. Raises OSError."""
        paths = (path for pattern in SOURCE_PATTERNS for path in self.root.glob(pattern))
        # Editors create hidden files, such as dangling links, beside the file that they edit.
        visible = (path for path in paths if not path.name.startswith("."))
        return Sources({str(path.relative_to(self.root)): path.read_bytes() for path in visible})

    def select(self) -> Path | None:
        """Return the build for a node that starts now, or None for the installed engine. Raises ConfigError."""
        if not self.is_enabled():
            return None
        try:
            return self.find(self.read_sources().key) if self.directory.exists() else None
        except OSError:
            return None  # The interpreted engine needs none of these files. The next build reports the error.

    def find(self, key: str) -> Path | None:
        """Return the build ``key``, or None if it is missing, damaged or cannot be loaded."""
        build = self.directory / key
        return build if _is_intact(build) and _can_load(build) else None

    def failure_log(self, key: str) -> Path:
        """Return the path of the file that exists if the build ``key`` has failed."""
        return self.directory / f"{key}.failed.log"


def c_compiler() -> str:
    """Return the command line of the C compiler."""
    return os.getenv("CC") or str(sysconfig.get_config_var("CC"))


def node_build() -> str:
    """Return the build of a node that starts now: "compiled" or "interpreted". Raises ConfigError."""
    from brokers.embedded.engine.build_info import BUILD  # The supervisor does not need the engine's core.

    return "compiled" if EngineBuilds().select() else BUILD


def write_checksums(build: Path) -> None:
    files = (path for path in build.rglob("*") if path.is_file())
    checksums = {str(path.relative_to(build)): _compute_checksum(path) for path in files}
    (build / CHECKSUMS_FILE).write_text(json.dumps(checksums), encoding="utf-8")


def _compute_checksum(path: Path) -> int:
    # After it has freed a buffer of the library's size, glibc would retain that much in the supervisor's heap.
    checksum = 0
    with path.open("rb") as file:
        while chunk := file.read(_READ_BYTES):
            checksum = zlib.crc32(chunk, checksum)
    return checksum


def _is_intact(build: Path) -> bool:
    try:
        checksums: dict[str, int] = load_json((build / CHECKSUMS_FILE).read_bytes())
        return all(_compute_checksum(build / name) == crc for name, crc in checksums.items())
    except OSError, ValueError:
        return False


def _can_load(build: Path) -> bool:
    # In another process, because the library would stay in this one's memory.
    script = "import _ctypes, sys; _ctypes.dlopen(sys.argv[1])"
    command = (sys.executable, "-I", "-S", "-c", script, build / SHARED_LIBRARY)
    try:
        return subprocess.run(command, capture_output=True, timeout=LOAD_TIMEOUT_S).returncode == 0
    except subprocess.TimeoutExpired:
        return False
