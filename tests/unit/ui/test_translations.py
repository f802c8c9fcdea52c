"""Every UI string is translated into every language, with the same placeholders."""

from __future__ import annotations

import re

import pytest
from django.utils import translation

from brokers.backup_storage.selection import describe_selection
from brokers.text.operation_labels import format_target
from mqconsole import translations

PLACEHOLDER = re.compile(r"%\(\w+\)[sd]|\{\w+\}|<[^>]+>")
LOG_STYLE = re.compile(
    r"\w\(s\)"  # "queue(s)"
    r"|s: (%d|%\(\w+\)d|%\((count|number|total)\)s|\{(count|number|total)\})(\.|\)|$)"  # "Queues: %(count)s"
    r"|: \{value\}\."  # the text of an alert
)


def untranslated_messages(language: str) -> list[str]:
    """Return the source strings whose translation in ``language`` is missing or fuzzy."""
    catalog = translations.read_catalog(language)
    untranslated = []
    for message in translations.extract_messages():
        if not message.id:
            continue
        entry = catalog.get(message.id, context=message.context)
        texts = [] if entry is None else [entry.string] if isinstance(entry.string, str) else entry.string
        if entry is None or entry.fuzzy or not texts or not all(texts):
            untranslated.append(message.id if isinstance(message.id, str) else message.id[0])
    return sorted(untranslated)


@pytest.mark.slow
@pytest.mark.parametrize("language", translations.LANGUAGES)
def test_no_translations_are_missing(language: str) -> None:
    assert untranslated_messages(language) == []


@pytest.mark.parametrize("language", translations.LANGUAGES)
def test_translations_preserve_placeholders(language: str) -> None:
    for message in translations.read_catalog(language):
        if not message.id or not message.string:
            continue
        texts = [message.id] if isinstance(message.id, str) else list(message.id)
        translated = [message.string] if isinstance(message.string, str) else list(message.string)
        known = set().union(*(PLACEHOLDER.findall(text) for text in texts))
        for text in translated:
            assert set(PLACEHOLDER.findall(text)) <= known, text
            assert set(PLACEHOLDER.findall(texts[-1])) <= set(PLACEHOLDER.findall(text)), text


def test_counts_are_written_as_plurals() -> None:
    """Write "Creates 1 queue" with ``ngettext``, instead of "Creates queues: 1" or "1 queue(s)"."""
    texts = (message.id for message in translations.read_catalog("zh_Hans") if isinstance(message.id, str))
    assert [text for text in texts if LOG_STYLE.search(text)] == []


def test_stored_messages_do_not_use_django_gettext() -> None:
    """Django's gettext would store the text in the writer's language instead of the reader's."""
    root = translations.ROOT / "brokers"
    features = (f"features/{name}" for name in ("backups", "drills", "moves", "*/operations"))
    patterns = [f"{name}/**/*.py" for name in ("adapters", "framework/operations", *features)]
    patterns += ["features/*/operations.py", "text/operation_labels.py", "text/plurals.py"]
    paths = (path for pattern in patterns for path in root.glob(pattern))
    files = (path for path in paths if "views" not in path.relative_to(root).with_suffix("").parts)
    gettext_import = re.compile(r"^from django\.utils\.translation import [^\n]*gettext", re.MULTILINE)
    assert [path.name for path in files if gettext_import.search(path.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize("count", [1, 2])
def test_the_target_of_a_backup_is_translated(count: int) -> None:
    target = describe_selection([["/", f"queue-{number}"] for number in range(count)])
    with translation.override("zh-hans"):
        assert format_target(target) == f"{count} 个队列"
