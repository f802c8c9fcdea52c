"""``make run`` and ``make test`` in a fresh copy, without root, on conda-forge's build of each supported Python.

The release check has a step for each version. The tiers do not collect this file.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pika
import pytest

from brokers.embedded.supervisor.child import PROJECT_ROOT
from tests.cluster.stack import Stack
from tests.packaging.test_distribution import copy_source, execute
from tests.prerequisites import skip_loudly
from tests.release_check.steps import PYTHON_VERSIONS
from tests.timeouts import WAIT_TIMEOUT_S

UNPRIVILEGED_ID: Final = 65534
"""The ID of the user ``nobody`` and of its group."""
CALLER_VARIABLES: Final = ("MAKE", "PYTEST_", "PYTHON", "XDG_", "DJANGO_", "TMPDIR", "USER", "LOGNAME")
"""The prefixes of the environment variables that a new user would not have."""


@dataclass(frozen=True)
class Checkout:
    home: Path
    make: tuple[str, ...]
    """The command that runs ``make`` in the copy, as its owner."""


@contextmanager
def fresh_checkout(version: str) -> Iterator[Checkout]:
    if shutil.which("micromamba") is None:
        skip_loudly("micromamba is not installed")
    # Other users cannot enter pytest's temporary directories.
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        prefix = Path(directory, "python")
        home = Path(directory, "home")
        install = ("sh", "requirements/conda-forge.sh", prefix, f"python={version}")
        execute(*install, cwd=PROJECT_ROOT, env={"CI": "true"})
        source = copy_source(home / "mqconsole")
        unset = ["CI", *(name for name in os.environ if name.startswith(CALLER_VARIABLES))]
        as_user = ["env", *(f"--unset={name}" for name in unset), f"HOME={home}"]
        if os.geteuid() == 0:
            execute("chmod", "-R", "a+rX", prefix, cwd=home)  # The settings have set a private umask.
            execute("chown", "-R", f"{UNPRIVILEGED_ID}:{UNPRIVILEGED_ID}", home, cwd=home)
            as_user += ["setpriv", f"--reuid={UNPRIVILEGED_ID}", f"--regid={UNPRIVILEGED_ID}"]
            as_user += ["--clear-groups", "--pdeathsig=keep"]
        make = (*as_user, "make", "-C", str(source), f"PYTHON={prefix}/bin/python")
        execute(*make, "setup", cwd=home)  # The first step of "make run" can take longer than a start may.
        yield Checkout(home, make)


def check_make_run(checkout: Checkout) -> None:
    """Check that the product serves clients and pages, and restarts a spawned and a forked process."""
    with closing(Stack(checkout.home / "data", (*checkout.make, "run"))) as stack:
        try:
            with pika.BlockingConnection(pika.ConnectionParameters(port=stack.ports[0])) as connection:
                channel = connection.channel()
                channel.confirm_delivery()
                channel.queue_declare("hello", durable=True)
                channel.basic_publish("", "hello", b"Hello")
                assert channel.basic_get("hello", auto_ack=True)[2] == b"Hello"
            stack.kill("node1")
            stack.kill("web")
            assert "node1" in stack.session.get("/clusters/local/nodes/")
        finally:
            stack.run.process.terminate()  # make passes only this signal on.
            stack.run.process.wait(WAIT_TIMEOUT_S)
        output = stack.run.output_path.read_text()
        assert "Traceback" not in output
        assert output.count("; restarting in ") == 2, output


@pytest.fixture(scope="module", params=PYTHON_VERSIONS)
def checkout(request: pytest.FixtureRequest) -> Iterator[Checkout]:
    with fresh_checkout(request.param) as copy:
        yield copy


def test_make_run(checkout: Checkout) -> None:
    check_make_run(checkout)


def test_make_test(checkout: Checkout) -> None:
    subprocess.run([*checkout.make, "test"], check=True)
