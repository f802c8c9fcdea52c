"""The documentation site builds, and its commands and source paths match the code."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import tomllib
from argparse import ArgumentParser
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
from markdown.extensions.toc import slugify

from brokers.embedded.engine.core.queue.arguments import QUEUE_ARGUMENTS
from mqconsole import cli, paths, reference
from tests.peers.boundaries import table as boundaries

ROOT: Final = paths.SOURCE_ROOT
SECTIONS: Final = (".", "getting-started", "guides", "reference", "design", "internals")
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
PAGE_REFERENCE: Final = r"docs/[a-z0-9/-]+\.md(#[a-z0-9_-]+)?"
HEADING: Final = re.compile(r"^#+ (.+)$", re.MULTILINE)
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


def is_resolvable(page_reference: str) -> bool:
    """Return whether the page exists, and has a heading for the anchor if there is one."""
    name, _, anchor = page_reference.partition("#")
    page = ROOT / name
    if not page.exists():
        return False
    headings = HEADING.findall(page.read_text(encoding="utf-8"))
    return not anchor or anchor in {slugify(heading, "-") for heading in headings}


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="needs a Git checkout")
def test_references_from_code_to_pages_resolve() -> None:
    command = ["git", "grep", "-I", "--only-matching", "--extended-regexp", PAGE_REFERENCE, "--", ":!docs"]
    matches = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    assert [match for match in matches.splitlines() if not is_resolvable(match.partition(":")[2])] == []


def test_every_runtime_dependency_has_a_reason() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    names = {re.split(r"[^\w-]", requirement)[0] for requirement in project["dependencies"]}
    page = (ROOT / "docs/design/dependencies.md").read_text(encoding="utf-8")
    first_cells = " ".join(re.findall(r"^\| (.+?) \|", page, re.MULTILINE))
    assert names - set(re.findall(r"[\w-]+", first_cells)) == set()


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
