"""The parts of the release check, and the files that each one covers."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

from mqconsole.paths import SOURCE_ROOT

# The patterns are relative to the repository, and "*" also matches "/".
ENGINE: Final = (
    "brokers/embedded/engine/*",
    "brokers/system/*",
    "brokers/text/patterns/*",
    "brokers/text/content_encoding.py",
)
BROKER: Final = (*ENGINE, "brokers/embedded/*", "brokers/archiver/*")
PRODUCT: Final = ("brokers/*", "monitoring/*", "mqconsole/*", "templates/*", "manage.py")
PAGES: Final = (*PRODUCT, "static/*", "assets/*", "locale/*")
DOCUMENTATION: Final = ("*.md", "docs/*", "mkdocs.yml")
DEPLOYMENT: Final = (*PAGES, "deploy/*", "compile_engine.py", "hatch_build.py")
SIMULATOR: Final = (*ENGINE, "tests/sim/*")
EVERYTHING: Final = ("*",)

PYTEST: Final = "python -m pytest"
PYTHON_VERSIONS: Final[list[str]] = re.findall(
    r"Python :: (3\.\d+)", (SOURCE_ROOT / "pyproject.toml").read_text(encoding="utf-8")
)
"""The supported versions, oldest first."""
IMAGE_PART: Final = "image"
AUDIT_PART: Final = "audit"
UNAVAILABLE_CHECKS: Final = {
    "pika's acceptance tests": "no package contains them (see tests/client_suites/README.md)",
    "the current Java client's tests": "Debian has only those of release 5.0.0, which run instead",
    "Paho's MQTT and RabbitMQ's STOMP suites": "they need a checkout of their repositories",
    "some tests of aio-pika and the Java client": "tests/client_suites/ gives the reason for each",
    "an audit of the image's Debian packages and of the tests' npm packages": "the part `audit` omits them",
    "an audit of the minimum versions in pyproject.toml": "the part `audit` looks up only the locked versions",
    "arm64, and the build of the attached files": 'see "What is tested" in docs/internals/releasing.md',
}
"""The checks that no part runs, with the reason. Every report lists them."""


@dataclass(frozen=True)
class Part:
    """A shell command that takes at most 20 minutes, and the patterns of the files whose changes it checks."""

    name: str
    command: str
    covers: tuple[str, ...]
    test_files: tuple[str, ...] = ()
    batch_size: int = 0
    """If not 0, the command runs repeatedly, with ``{seed}`` and ``{count}`` for this many fresh seeds."""
    needs: str | None = None
    """An earlier part that prepares a cache for this one."""
    runs_alone: bool = False
    """True if the part needs all cores. It then runs after all other parts."""

    def format_command(self, seed: int, count: int = 1) -> str:
        return self.command.format(seed=seed, count=count)


@dataclass(frozen=True)
class Folder:
    """Test files below ``tests/``, whose integration and extended tests run in ``shards`` parts."""

    name: str
    patterns: tuple[str, ...]
    covers: tuple[str, ...]
    shards: int = 1
    needs: str | None = None
    runs_alone: bool = False


# Some tests run commands or read tables from the documentation, so their folders cover it too.
FOLDERS: Final = (
    Folder(IMAGE_PART, ("containers/test_image_build.py",), DEPLOYMENT),
    Folder(
        "compiled-build", ("packaging/test_compiled_build.py",), (*SIMULATOR, *PRODUCT, "compile_engine.py")
    ),
    Folder(AUDIT_PART, ("packaging/test_audit.py",), EVERYTHING),
    Folder("packaging", ("packaging/*",), (*DEPLOYMENT, *DOCUMENTATION, ".github/*")),
    Folder("rabbitmq-operations", ("peers/test_operations.py",), PRODUCT),
    Folder("rabbitmq-faults", ("peers/chaos.py",), PRODUCT),
    Folder("rabbitmq", ("peers/*",), (*PRODUCT, *DOCUMENTATION), shards=9),
    Folder("conformance", ("cluster/conformance/*",), PRODUCT),
    # Six nodes with 2,000 queues miss their heartbeats if they get only a third of two cores.
    Folder("standby", ("cluster/standby/test_deployed.py",), PRODUCT, runs_alone=True),
    Folder("cluster", ("cluster/*",), (*PRODUCT, *DOCUMENTATION, "deploy/*"), shards=10),
    # An attack sends less beside other parts, which hid two faults.
    Folder("isolation", ("isolation/*",), (*BROKER, "tests/isolation/*"), runs_alone=True),
    # Two clusters and 56 client processes. Each file is a part of its own.
    Folder(
        "applications", ("applications/*",), (*PRODUCT, "tests/applications/*"), shards=6, runs_alone=True
    ),
    Folder("browser", ("browser/*",), (*PAGES, *DOCUMENTATION, "deploy/*"), shards=6),
    # Five brokers and a control plane miss their liveness probes if they share two cores with other parts.
    Folder(
        "kubernetes",
        ("containers/test_kubernetes.py",),
        (*DEPLOYMENT, *DOCUMENTATION),
        needs=IMAGE_PART,
        runs_alone=True,
    ),
    Folder(
        "compose-upgrade",
        ("containers/test_compose_upgrade.py",),
        (*DEPLOYMENT, *DOCUMENTATION),
        needs=IMAGE_PART,
        runs_alone=True,
    ),
    Folder("compose", ("containers/test_compose_*",), (*DEPLOYMENT, *DOCUMENTATION), needs=IMAGE_PART),
    Folder("containers", ("containers/*",), (*DEPLOYMENT, *DOCUMENTATION), shards=4, needs=IMAGE_PART),
    Folder("client-suites", ("client_suites/*",), BROKER, shards=3),
    Folder("simulations", ("sim/*",), (*SIMULATOR, "brokers/*"), shards=2),
    Folder("console", ("console/*",), EVERYTHING, shards=2),
    Folder("unit", ("*",), EVERYTHING),
)
"""A test file belongs to the first entry that matches it, so every file is in exactly one part."""

SYSTEM: Final = "python -m tests.sim.system --seed {seed} --seeds {count} --workload"
SEEDED_PARTS: Final = (
    Part(
        "seeds-raft",
        "python -m tests.sim.run --seed {seed} --seeds {count} --keep-going",
        SIMULATOR,
        batch_size=100,
    ),
    *(
        Part(f"seeds-{workload}", f"{SYSTEM} {workload}", SIMULATOR, batch_size=batch_size)
        for workload, batch_size in {
            "swarm": 5,
            "history": 10,
            "mqtt": 4,
            "pauses": 7,
            "sites": 2,
            "site-swarm": 2,
            "slow-consumers": 4,
            "survivors": 15,
        }.items()
    ),
    Part("seeds-disk-damage", f"{SYSTEM} swarm --with disk-damage", SIMULATOR, batch_size=5),
    Part(
        "seeds-archive",
        "python -m tests.sim.archive --seed {seed} --seeds {count}",
        (*SIMULATOR, "brokers/*"),
        batch_size=1,
    ),
    Part(
        "seeds-processes", "python -m tests.cluster.chaos --seed {seed} --seeds {count}", BROKER, batch_size=1
    ),
    Part(
        "seeds-machines",
        "python -m tests.cluster.chaos_machines --seed {seed} --seeds {count}",
        PRODUCT,
        batch_size=1,
    ),
    Part(
        "seeds-rabbitmq-faults",
        f"CHAOS={{seed}}:{{count}} {PYTEST} tests/peers/chaos.py",
        (*PRODUCT, "tests/peers/chaos.py"),
        batch_size=1,
    ),
    Part(
        "seeds-conservation",
        f"CONSERVATION_EXAMPLES=3 {PYTEST} --hypothesis-seed {{seed}} tests/peers/test_conservation.py",
        (*PRODUCT, "tests/peers/test_conservation.py"),
        batch_size=1,
    ),
    Part(
        "seeds-differential",
        f"DIFFERENTIAL={{seed}}:{{count}} {PYTEST} tests/peers/test_differential.py::test_both_brokers_agree",
        (*BROKER, "tests/peers/test_differential.py"),
        batch_size=20,
    ),
    Part(
        "seeds-http",
        f"HTTP_FUZZ={{seed}}:{{count}} {PYTEST} tests/cluster/fuzz/test_apis.py",
        (*PRODUCT, "tests/cluster/fuzz/test_apis.py"),
        batch_size=2,
    ),
)


def list_parts(root: Path = SOURCE_ROOT) -> list[Part]:
    """Return all parts in the order in which they start."""
    return [
        Part("lint", "make --keep-going lint", EVERYTHING),
        Part("fast", 'make test WORKERS=1 PYTEST_ARGS="$PYTEST_ADDOPTS"', EVERYTHING),
        *_split_tests(root),
        *(
            Part(f"python-{version}", f"{PYTEST} -s tests/packaging/new_user.py -k {version}", EVERYTHING)
            for version in PYTHON_VERSIONS
        ),
        Part("minimum-versions", "python -m tests.release_check.minimum_versions --tier fast", EVERYTHING),
        *SEEDED_PARTS,
    ]


def _split_tests(root: Path) -> Iterator[Part]:
    # The files of one directory stay adjacent, because they share fixtures.
    paths = sorted(
        [*root.glob("tests/**/test_*.py"), root / "tests/peers/chaos.py"],
        key=lambda path: (path.parent, path.name),
    )
    remaining = [str(path.relative_to(root)) for path in paths]
    for folder in FOLDERS:
        files = [file for file in remaining if _matches(file.removeprefix("tests/"), folder.patterns)]
        remaining = [file for file in remaining if file not in files]
        for index in range(min(folder.shards, len(files))):
            shard = tuple(files[index :: folder.shards])
            name = folder.name if folder.shards == 1 else f"{folder.name}-{index + 1}"
            command = f"{PYTEST} --tier integration --tier extended {' '.join(shard)}"
            yield Part(name, command, folder.covers, shard, needs=folder.needs, runs_alone=folder.runs_alone)


def select_covering(parts: Sequence[Part], changed_files: Iterable[str]) -> list[Part]:
    """Return the parts that check any of the files.

    A file that no part names, such as a lock file or a shared test helper, can affect every part and selects all.
    """
    names: set[str] = set()
    for file in _add_users(changed_files):
        covering = [part for part in parts if file in part.test_files or _matches(file, part.covers)]
        is_named = any(part.covers != EVERYTHING or file in part.test_files for part in covering)
        names.update(part.name for part in (covering if is_named else parts))
    return [part for part in parts if part.name in names]


def _add_users(files: Iterable[str]) -> set[str]:
    """Return the files, and the files in ``tests/`` that import or run a test module among them, recursively."""
    sources = {
        str(path.relative_to(SOURCE_ROOT)): path.read_text(encoding="utf-8")
        for path in SOURCE_ROOT.glob("tests/**/*.py")
        if "release_check" not in str(path.relative_to(SOURCE_ROOT))
    }
    used = set(files)
    pending = set(used)
    while pending:
        if fnmatch(file := pending.pop(), "tests/*/test_*.py"):
            import_line = f"from {file.removesuffix('.py').replace('/', '.')} import"
            users = {
                user for user, source in sources.items() if import_line in source or f'"{file}' in source
            }
            pending |= users - used
            used |= users
    return used


def _matches(file: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch(file, pattern) for pattern in patterns)
