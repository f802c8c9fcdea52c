"""The documentation site builds, and its commands and source paths match the code."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from argparse import ArgumentParser
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from brokers.embedded.engine.core.queue.arguments import QUEUE_ARGUMENTS
from mqconsole import cli, paths, reference
from tests.peers.boundaries import table as boundaries

ROOT: Final = paths.SOURCE_ROOT
SECTIONS: Final = (".", "getting-started", "guides", "reference", "internals")
PAGES: Final = (
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    *(page for section in SECTIONS for page in sorted((ROOT / "docs" / section).glob("*.md"))),
)
COMMAND_LINE: Final = re.compile(r"^ *(?:\$ |[^#`\n]*\| )?(?:[A-Z_]+=\S+ )*mqconsole (.+)$", re.MULTILINE)
CODE_BLOCK: Final = re.compile(r"```(?:sh|console)\n(.*?)```", re.DOTALL)
SOURCE_PATH: Final = re.compile(
    r"`((?:brokers|deploy|monitoring|mqconsole|static|templates|tests)/[a-z_/.-]+)`"
)
EXTERNAL_ASSET: Final = re.compile(r'<(?:script|img|link)\b[^>]*\b(?:src|href)="(?:https?:)?//')


def find_commands(page: Path) -> Iterator[list[str]]:
    """Yield the arguments of each ``mqconsole`` command in the page's shell examples."""
    for block in CODE_BLOCK.findall(page.read_text(encoding="utf-8")):
        for line in COMMAND_LINE.findall(block.replace("\\\n", " ")):
            yield shlex.split(line.partition(" > ")[0], comments=True)


@pytest.fixture(scope="module")
def parsers() -> dict[str, ArgumentParser]:
    return reference.command_parsers()


@pytest.mark.slow
def test_site_builds_without_warnings_or_external_assets(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", str(tmp_path)]
    build = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert build.returncode == 0, build.stderr
    for page in tmp_path.rglob("*.html"):
        html = page.read_text(encoding="utf-8")
        assert "<!-- generated:" not in html, page.name
        assert not EXTERNAL_ASSET.search(html), page.name


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_documented_commands_are_valid(page: Path, parsers: dict[str, ArgumentParser]) -> None:
    for name, *arguments in find_commands(page):
        # tests/cluster/ctl runs the documented commands of the RabbitMQ tools.
        if not name.startswith("--") and "--help" not in arguments and name not in cli.RABBITMQ_TOOLS:
            parsers[name].parse_args(arguments)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_documented_source_paths_exist(page: Path) -> None:
    documented = SOURCE_PATH.findall(page.read_text(encoding="utf-8"))
    assert [path for path in documented if not (ROOT / path).exists()] == []


def test_every_queue_argument_is_documented() -> None:
    names = ("queue-arguments.md", "compatibility.md")
    page = "".join((ROOT / "docs/reference" / name).read_text(encoding="utf-8") for name in names)
    assert [name for name in QUEUE_ARGUMENTS if f"`{name}`" not in page] == []


def test_troubleshooting_quotes_real_messages() -> None:
    page = (ROOT / "docs/guides/troubleshooting.md").read_text(encoding="utf-8")
    first_cells = " ".join(re.findall(r"^\| (.+?) \|", page, re.MULTILINE))
    messages = re.findall(r"`(?:\d{3} [A-Z_]+ - )?(.+?)`", first_cells)
    files = (ROOT / "mqconsole" / "cli.py", *(ROOT / "brokers" / "embedded").rglob("*.py"))
    files += (ROOT / "brokers" / "system" / "environment" / "variable.py",)
    source = "".join(file.read_text(encoding="utf-8") for file in files)
    source = re.sub(r'"\n +f?"', "", source)  # Join the parts of long strings.
    source = re.sub(r"\{[^{}\n]+\}|%(\(\w+\))?[.\d]*[dsr]", "<>", source)
    assert messages
    assert [message for message in messages if re.sub(r"<\w+>", "<>", message) not in source] == []


def test_the_page_of_boundaries_has_the_tested_table() -> None:
    page = boundaries.PAGE.read_text(encoding="utf-8")
    assert page == boundaries.update_page(page), "run python -m tests.peers.boundaries.table"


def test_exactly_the_boundaries_that_are_stricter_than_rabbitmqs_have_a_reason() -> None:
    rows: list[boundaries.Timeout | boundaries.Limit] = [*boundaries.TIMEOUTS, *boundaries.LIMITS]
    assert [row.name for row in rows if row.is_stricter != bool(row.reason)] == []
