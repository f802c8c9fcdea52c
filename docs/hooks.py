"""MkDocs hooks: publish the repository's top-level documents, and insert the generated reference sections."""

from __future__ import annotations

import os
import re
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import django
from django.apps import apps
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page

DOCS_DIR: Final = Path(__file__).resolve().parent
TOP_LEVEL_PAGES: Final = {
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing.md",
    "SECURITY.md": "security-policy.md",
}
"""Files in the repository's root, and their names on the site."""
SECTION_FOLDERS: Final = (".", "getting-started", "guides", "reference", "internals")
LINKED_PAGE: Final = re.compile(r"(?<=\]\()[\w./-]+\.md")
MARKER: Final = re.compile(r"^<!-- generated: ([a-z-]+) -->$", re.MULTILINE)


def on_config(config: MkDocsConfig) -> None:
    """Set up Django with a temporary data directory, so that a build does not touch an installation."""
    if apps.ready:
        return
    sys.path.insert(0, str(DOCS_DIR.parent))
    with tempfile.TemporaryDirectory() as home:
        os.environ.update(DJANGO_SETTINGS_MODULE="mqconsole.settings", MQ_HOME=home)
        django.setup()


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the top-level documents as pages."""
    for source, name in TOP_LEVEL_PAGES.items():
        text = (DOCS_DIR.parent / source).read_text(encoding="utf-8").replace("](docs/", "](")
        files.append(File.generated(config, name, content=text))
    return files


def on_page_markdown(markdown: str, page: Page, **kwargs: Any) -> str:
    """Point links at the site's copies of the top-level documents, and replace each marker with its section."""
    for source, name in TOP_LEVEL_PAGES.items():
        markdown = markdown.replace(f"../{source}", name).replace(f"]({source}", f"]({name}")
    return MARKER.sub(lambda match: _resolve_links("\n".join(_generate(match[1], page)), page), markdown)


def _resolve_links(text: str, page: Page) -> str:
    """Make the links of generated text relative to ``page``. Their sources omit the folder of the section."""
    folder = (DOCS_DIR / page.file.src_uri).parent

    def resolve(link: re.Match[str]) -> str:
        for section in SECTION_FOLDERS:
            if (target := DOCS_DIR / section / link[0]).exists():
                return os.path.relpath(target, folder)
        raise PluginError(f"{page.file.src_uri}: generated text links to {link[0]}, which does not exist.")

    return LINKED_PAGE.sub(resolve, text)


def _generate(section: str, page: Page) -> Iterable[str]:
    from mqconsole.reference import SECTIONS  # It imports models, so Django must be set up first.

    if section in ("runbooks", "runbooks-zh-hans"):
        return _list_pages(DOCS_DIR / section.replace("-", "/", 1))
    if section == "alert-catalog":
        from tests.console.alerts.catalog.table import generate_tables

        return generate_tables()
    if section not in SECTIONS:
        raise PluginError(f"{page.file.src_uri}: unknown section {section!r}. See mqconsole/reference.py.")
    return SECTIONS[section]()


def _list_pages(directory: Path) -> Iterable[str]:
    for path in sorted(directory.glob("*.md")):
        yield f"- {_link_to(path)}"


def _link_to(page: Path) -> str:
    title = page.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
    return f"[{title}]({page.relative_to(DOCS_DIR).as_posix()})"
