"""Extract translatable strings from code and templates into .po files, and compile those to .mo files.

``python -m mqconsole.translations collect`` updates locale/*/LC_MESSAGES/django.po from the sources.
``compile`` writes the .mo files that Django reads. Both use Babel, so GNU gettext is not required.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from typing import Final

from babel.messages.catalog import Catalog
from babel.messages.extract import extract
from babel.messages.mofile import write_mo
from babel.messages.pofile import read_po, write_po

ROOT: Final = Path(__file__).resolve().parent.parent
PACKAGES: Final = ("brokers", "monitoring", "mqconsole")
LANGUAGES: Final = ("zh_Hans",)
KEYWORDS: Final = {
    "_": None,
    "gettext": None,
    "gettext_lazy": None,
    "lazy": None,
    "gettext_noop": None,
    "ngettext": (1, 2),
    "format_plural": (1, 2),
    "ngettext_lazy": (1, 2),
    "pgettext": ((1, "c"), 2),
    "pgettext_lazy": ((1, "c"), 2),
    "npgettext": ((1, "c"), 2, 3),
}


def catalog_path(language: str) -> Path:
    """Return the path of the .po file for ``language``, a locale name such as zh_Hans."""
    return ROOT / "locale" / language / "LC_MESSAGES" / "django.po"


def read_catalog(language: str) -> Catalog:
    """Return the catalog of ``language``, or an empty one if it has no file yet."""
    path = catalog_path(language)
    if not path.exists():
        return Catalog(locale=language, project="mqconsole", charset="utf-8")
    with path.open("rb") as file:
        return read_po(file, locale=language, ignore_obsolete=True)


def extract_messages() -> Catalog:
    """Return a catalog of all strings marked for translation in code and templates."""
    template = Catalog(project="mqconsole", charset="utf-8", fuzzy=False)
    keyword_call = re.compile(rf"\b(?:{'|'.join(KEYWORDS)})\s*\(")
    for path, text in _source_texts():
        if not keyword_call.search(text):  # This is much faster than tokenizing the file.
            continue
        for line, message, _comments, context in extract("python", BytesIO(text.encode()), KEYWORDS):
            template.add(message, None, [(path, line)], context=context)
    return template


def collect() -> None:
    """Update the catalogs: add new strings untranslated, and remove unused ones."""
    template = extract_messages()
    for language in LANGUAGES:
        catalog = read_catalog(language)
        catalog.update(template, no_fuzzy_matching=True, update_creation_date=False)
        catalog.fuzzy = False
        catalog.header_comment = (
            f"# The console's translations for {language}; see docs/internals/developing-pages.md."
        )
        path = catalog_path(language)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb") as file:
            write_po(file, catalog, width=110, sort_output=True, no_location=True, ignore_obsolete=True)


def compile_all() -> None:
    """Compile each catalog to a .mo file, unless that file is up to date."""
    for language in LANGUAGES:
        path = catalog_path(language)
        target = path.with_suffix(".mo")
        if target.exists() and target.stat().st_mtime >= path.stat().st_mtime:
            continue
        compiled = BytesIO()
        write_mo(compiled, read_catalog(language))
        temporary = target.with_suffix(".mo.new")
        temporary.write_bytes(compiled.getvalue())
        temporary.replace(target)


def _source_texts() -> Iterator[tuple[str, str]]:
    # The package build compiles the catalogs in an environment without Django.
    from django.utils.translation.template import templatize

    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            # The engine has only messages with a code, and the titles of statistics.
            is_translatable = "engine" not in path.parts or path.name in ("text_codes.py", "rows.py")
            if is_translatable and "migrations" not in path.parts:
                yield str(path.relative_to(ROOT)), path.read_text(encoding="utf-8")
    for path in sorted((ROOT / "templates").rglob("*.html")):
        # templatize() leaves gettext calls among blanked-out text, whose indentation is not valid Python.
        calls = templatize(path.read_text(encoding="utf-8"))
        yield str(path.relative_to(ROOT)), "\n".join(line.strip() for line in calls.splitlines())


if __name__ == "__main__":
    commands = {"collect": collect, "compile": compile_all}
    if len(sys.argv) != 2 or sys.argv[1] not in commands:
        sys.exit(f"usage: python -m mqconsole.translations {'|'.join(commands)}")
    commands[sys.argv[1]]()
