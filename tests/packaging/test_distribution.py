"""Build the distributions from a fresh copy of the source, install them and use them as a new user would."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tarfile
import urllib.request
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from zipfile import ZipFile

import pika
import pytest

from brokers.embedded.engine import RELEASE
from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.cluster.application_tests import run_documented_recipe
from tests.cluster.harness import free_base_port, free_port
from tests.cluster.stack import ADMIN, RunProcess, WebSession
from tests.prerequisites import require_program, skip_loudly
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

INSTALL_TIMEOUT_S: Final = 1100
PRIVATE_FILES: Final = (
    "var/secret-key",
    ".venv/pyvenv.cfg",
    "deploy/secrets/join-secret",
    "deploy/secrets.env",
    "deploy/tls/key.pem",
    ".env",
)
UPLOT: Final = "assets/node_modules/uplot"
GENERATED_FILES: Final = {
    f"{UPLOT}/LICENSE",
    f"{UPLOT}/dist/uPlot.iife.min.js",
    f"{UPLOT}/dist/uPlot.min.css",
    "locale/zh_Hans/LC_MESSAGES/django.mo",
}


def execute(*command: str | Path, cwd: Path, env: Mapping[str, str] | None = None) -> str:
    """Run ``command`` and return its output. Fails the test if the command fails."""
    inherited = {
        name: value for name, value in os.environ.items() if not name.startswith(("MQ_", "MQCONSOLE_"))
    }
    result = subprocess.run(
        command,
        cwd=cwd,
        env={**inherited, **(env or {})},
        capture_output=True,
        text=True,
        timeout=INSTALL_TIMEOUT_S,
    )
    assert result.returncode == 0, f"{command} failed:\n{result.stdout}\n{result.stderr}"
    return result.stdout


def copy_source(target: Path) -> Path:
    """Copy the files that a fresh clone would have, including uncommitted changes."""
    if not (PROJECT_ROOT / ".git").exists():
        skip_loudly("the packaging tests need a Git checkout")
    names = execute("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=PROJECT_ROOT)
    for name in names.split("\0"):
        if (PROJECT_ROOT / name).is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(PROJECT_ROOT / name, target / name)
    return target


def list_files(directory: Path) -> dict[Path, int]:
    """Return the modification times of all files, except Python's bytecode caches."""
    files = (path for path in directory.rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    return {path: path.stat().st_mtime_ns for path in files}


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The sdist and the wheel built from it, on a machine without Node.js or a C compiler."""
    source = copy_source(tmp_path_factory.mktemp("source"))
    for name in PRIVATE_FILES:
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text("private")
    # npm runs its commands through "sh".
    tools = tmp_path_factory.mktemp("tools")
    (tools / "sh").symlink_to("/bin/sh")
    execute(sys.executable, "-m", "build", cwd=source, env={"PATH": str(tools)})
    return source / "dist"


@pytest.fixture(scope="module")
def venv(dist: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A new virtual environment with only the wheel and its dependencies."""
    (wheel,) = dist.glob("*.whl")
    return install(wheel, tmp_path_factory.mktemp("venv"))


@pytest.fixture(scope="module")
def compiled_venv(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Like ``venv``, with the platform wheel that the release procedure builds from the sdist."""
    require_program("gcc", "gcc")
    source = copy_source(tmp_path_factory.mktemp("source"))
    execute(sys.executable, "-m", "build", cwd=source, env={"MQCONSOLE_BUILD": "compiled"})
    (wheel,) = source.glob("dist/*-linux_*.whl")
    return install(wheel, tmp_path_factory.mktemp("venv"))


def install(wheel: Path, directory: Path) -> Path:
    execute(sys.executable, "-m", "venv", directory, cwd=directory)
    execute("pip", "install", "--no-compile", wheel, cwd=directory, env={"PATH": str(directory / "bin")})
    return directory


def test_sdist_has_generated_files_and_no_private_files(dist: Path) -> None:
    with tarfile.open(dist / f"mqconsole-{RELEASE}.tar.gz") as sdist:
        names = {name.partition("/")[2] for name in sdist.getnames()}
    assert names >= GENERATED_FILES
    assert names.isdisjoint(PRIVATE_FILES)


def test_wheel_has_all_resources_inside_its_packages(dist: Path) -> None:
    with ZipFile(dist / f"mqconsole-{RELEASE}-py3-none-any.whl") as wheel:
        names = set(wheel.namelist())
    packages = {"brokers", "monitoring", "mqconsole"}
    assert {name.partition("/")[0] for name in names} == {*packages, f"mqconsole-{RELEASE}.dist-info"}
    assert names >= {f"{package}/py.typed" for package in packages}
    tracked = execute(
        "git", "ls-files", "templates", "static", "docs/runbooks", cwd=PROJECT_ROOT
    ).splitlines()
    assert names >= {f"mqconsole/resources/{name}" for name in (*tracked, *GENERATED_FILES)}


def test_build_fails_if_the_chart_library_cannot_be_fetched(tmp_path: Path) -> None:
    source = copy_source(tmp_path / "source")
    (tmp_path / "npm").symlink_to("/bin/false")
    with pytest.raises(AssertionError, match="Could not fetch uPlot"):
        execute(sys.executable, "-m", "hatchling", "build", cwd=source, env={"PATH": str(tmp_path)})
    assert not list(source.glob("dist/*"))


@pytest.mark.parametrize(
    ("build", "target", "error"),
    [
        ("yes", "wheel", "MQCONSOLE_BUILD is 'yes'"),
        ("compiled", "wheel:editable", "cannot be compiled"),
        ("compiled", "wheel", "missing-compiler"),
    ],
)
def test_requested_build_never_falls_back(tmp_path: Path, build: str, target: str, error: str) -> None:
    command = (sys.executable, "-m", "hatchling", "build", "--target", target, "--directory", str(tmp_path))
    with pytest.raises(AssertionError, match=error):
        execute(*command, cwd=PROJECT_ROOT, env={"MQCONSOLE_BUILD": build, "CC": "missing-compiler"})
    assert not list(tmp_path.glob("*.whl"))


@pytest.mark.parametrize(("installation", "build"), [("venv", "interpreted"), ("compiled_venv", "compiled")])
def test_installed_wheel_runs_the_broker_and_the_console(
    installation: str, build: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    venv: Path = request.getfixturevalue(installation)
    home = tmp_path / "home"
    workdir = tmp_path / "work"
    home.mkdir()
    for package in ("brokers", "monitoring", "mqconsole", "allauth", "celery", "fsspec"):
        (workdir / package).mkdir(parents=True)
        (workdir / package / "__init__.py").write_text(
            "raise SystemExit('imported from the working directory')"
        )
    env = {
        "HOME": str(home),
        "XDG_DATA_HOME": "",
        "PATH": str(venv / "bin"),
        "MQ_HOME": "",
        "MQ_NODES": "1",
        "DATABASE_URL": "",
    }
    env |= {"MQ_ADMIN_PASSWORD": ADMIN[1], "MQ_BACKUPS": "my-backups", "PYTHONDONTWRITEBYTECODE": ""}
    data = home / ".local" / "share" / "mqconsole"
    installed_files = list_files(venv)

    assert execute("mqconsole", "--version", cwd=workdir, env=env) == f"mqconsole {RELEASE} ({build})\n"
    assert str(data) in execute("mqconsole", "--help", cwd=workdir, env=env)
    assert not list(home.iterdir())

    amqp_port = free_base_port(1)
    http_port = free_port()
    url = f"http://localhost:{http_port}"
    run = RunProcess(tmp_path / "run", amqp_port, http_port, ("mqconsole", "run"), workdir, **env)
    try:
        assert f"  Engine     {build}\n" in run.wait_until_up()
        with pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", amqp_port)) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.queue_declare("orders", durable=True)
            channel.basic_publish("", "orders", b"order 1", mandatory=True)
            assert channel.basic_get("orders")[2] == b"order 1"

        admin = WebSession(url, *ADMIN)
        static_urls = set(re.findall(r'(?:src|href)="(/static/[^"#]+)', admin.get("/clusters/local/")))
        assert static_urls >= {"/static/css/console.css", "/static/uplot/uPlot.iife.min.js"}
        for static_url in static_urls:
            with urllib.request.urlopen(url + static_url, timeout=WAIT_TIMEOUT_S) as response:  # noqa: S310  loopback
                assert response.url == url + static_url
                assert response.read()
        assert ".uplot" in admin.get("/static/css/console.css")
        assert "mqconsole cluster status" in admin.get("/runbooks/node-down/")

        admin.set_language("zh-hans")
        chinese_page = admin.get("/runbooks/node-down/")
        assert "<h2>含义</h2>" in chinese_page
        assert "死信" in admin.get("/clusters/local/")

        execute("mqconsole", "backup", "create", cwd=workdir, env=env)
        assert list((workdir / "my-backups").iterdir())
    finally:
        status, output = run.interrupt()
    assert status == 0, output
    assert data.stat().st_mode & 0o777 == 0o700
    assert (data / "console.sqlite3").exists()
    for log in (data / "logs").glob("*.log"):
        assert log.read_text().count("--- started as pid") <= 1, f"restarted: {log.read_text()}"
    assert list_files(venv) == installed_files


def test_documented_fixture_works_with_a_separate_installation(venv: Path, tmp_path: Path) -> None:
    run_documented_recipe(venv / "bin" / "mqconsole", tmp_path / "application")


def test_documented_install_commands_work(venv: Path, tmp_path: Path) -> None:
    source = copy_source(tmp_path)
    blocks = re.findall(
        r"```sh\n(.*?)```", (source / "docs/getting-started/install.md").read_text(), re.DOTALL
    )
    assert len(blocks) >= 4
    # The image's build uses the real optimization level.
    env = {"PATH": f"{venv / 'bin'}:{os.environ['PATH']}", "CFLAGS": "-O0"}
    for block in blocks:
        # Otherwise pip would skip a wheel whose version is already installed.
        execute("pip", "uninstall", "--yes", "mqconsole", cwd=source, env=env)
        execute("sh", "-ec", block, cwd=source, env=env)
        is_compiled = "(compiled)" in execute("sh", "-c", "mqconsole --version || true", cwd=venv, env=env)
        assert is_compiled == ("MQCONSOLE_BUILD=compiled" in block)
    execute(venv / "bin" / "python", "-c", "import mqconsole.cli, opentelemetry.sdk", cwd=venv)
