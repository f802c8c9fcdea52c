"""Every default alert rule has a runbook whose commands, units, options and UI labels exist."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest
from django.core.management import get_commands, load_command_class
from django.template import Context, Template
from django.utils import translation
from django.utils.safestring import SafeString

from monitoring.alerts.rules.defaults import BUILTIN_RULES
from monitoring.alerts.views import runbooks
from mqconsole import translations

ROOT = Path(__file__).parents[3]
RUNBOOKS = {path.stem: path.read_text(encoding="utf-8") for path in runbooks.RUNBOOKS_DIR.glob("*.md")}
SECTIONS = ("Meaning", "Diagnosis", "Common causes", "Mitigation", "Verification", "Tuning")
COMMAND = re.compile(r"`mqconsole ([^`]+)`")
UNIT = re.compile(r"\bmqconsole-[a-z]+(?:@)?\b")
TARGET = re.compile(r"`make ([a-z]+)`")
LINK = re.compile(r"\]\(([^)]+)\)")
VARIABLE = re.compile(r"\bMQ_[A-Z_]+\b")
CODE = re.compile(r"`[^`]*`")
FENCE = re.compile(r"^```.*?^```$", re.MULTILINE | re.DOTALL)
UI_LABEL = re.compile(r"(?<!\*)\*([^*]+)\*(?!\*)")
ADMIN_LABELS = {"Periodic tasks"}
"""Labels that come from the Django admin."""
CHINESE_RUNBOOKS = {
    path.stem: path.read_text(encoding="utf-8") for path in (runbooks.RUNBOOKS_DIR / "zh-hans").glob("*.md")
}
CHINESE_SECTIONS = ("含义", "先看哪里", "可能的原因", "处理步骤", "如何确认已恢复", "调整规则")
CJK_LINE_BREAK = re.compile(r"[\u3000-\u9fff\uff00-\uffef]\n[ \t]*(?![-\d#*])[\u3000-\u9fff\uff00-\uffef]")
"""A line break between Chinese characters, which browsers render as a space."""


@cache
def _source_text() -> str:
    """Return the source code and all documentation except the runbooks."""
    return "\n".join(
        path.read_text(errors="replace")
        for folder in ("docs", "mqconsole", "monitoring", "brokers")
        for path in (ROOT / folder).rglob("*")
        if path.suffix in (".md", ".py") and "runbooks" not in path.parts
    )


@cache
def _ui_strings() -> set[str]:
    """Return the console's translatable strings."""
    ids = [message.id for message in translations.extract_messages() if message.id]
    return {
        text for message_id in ids for text in ([message_id] if isinstance(message_id, str) else message_id)
    }


def test_runbooks_match_default_rules() -> None:
    assert set(RUNBOOKS) == set(BUILTIN_RULES)


@pytest.mark.parametrize("slug", sorted(RUNBOOKS))
def test_runbook_has_standard_structure(slug: str) -> None:
    text = RUNBOOKS[slug]
    assert text.startswith("# ")
    assert "\n**Urgency:** " in text
    assert tuple(re.findall(r"^## (.+)$", text, re.MULTILINE)) == SECTIONS
    assert max(map(len, text.splitlines())) <= 120
    assert len(text.splitlines()) < 80, "a runbook must be short enough to read during an incident"


@pytest.mark.parametrize("slug", sorted(RUNBOOKS))
def test_durations_match_the_rule(slug: str) -> None:
    spec = BUILTIN_RULES[slug].rule
    known = {spec.duration, spec.keep_firing, spec.threshold, spec.clear_threshold}
    text = RUNBOOKS[slug].partition("## Tuning")[0]
    for seconds in re.findall(r"\b(\d+) seconds", text):
        assert int(seconds) in known, f"{seconds} seconds"


@pytest.mark.parametrize("slug", sorted(RUNBOOKS))
def test_links_point_to_existing_runbooks(slug: str) -> None:
    for target in LINK.findall(RUNBOOKS[slug]):
        assert target.removesuffix(".md") in RUNBOOKS, target


@pytest.mark.parametrize("slug", sorted(RUNBOOKS))
def test_commands_and_options_exist(slug: str) -> None:
    known = get_commands()
    for line in COMMAND.findall(RUNBOOKS[slug]):
        name, *words = line.split()
        assert name in known, f"unknown command {name}"
        app = known[name]
        command = load_command_class(app, name) if isinstance(app, str) else app
        parser = command.create_parser("mqconsole", name)
        actions = list(parser._actions)
        for action in parser._actions:
            if isinstance(action.choices, dict) and words and words[0] in action.choices:
                actions += action.choices[words[0]]._actions  # A subcommand has its own options.
        options = {option for action in actions for option in action.option_strings}
        for word in words:
            if word.startswith("--"):
                assert word in options, f"command {name} has no option {word}"
        choices = next(
            (action.choices for action in parser._actions if action.dest == "action" and action.choices), None
        )
        if choices is not None:
            assert words[0] in choices, line


@pytest.mark.parametrize("slug", sorted(RUNBOOKS))
def test_units_make_targets_and_variables_exist(slug: str) -> None:
    units = {path.name.removesuffix(".service") for path in (ROOT / "deploy" / "systemd").glob("*.service")}
    for unit in UNIT.findall(RUNBOOKS[slug]):
        assert unit in units, unit
    targets = re.findall(r"^([a-z]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    assert set(TARGET.findall(RUNBOOKS[slug])) <= set(targets)
    for variable in VARIABLE.findall(RUNBOOKS[slug]):
        assert variable in _source_text(), variable


@pytest.mark.slow
@pytest.mark.parametrize("slug", sorted(RUNBOOKS))
def test_ui_labels_match_the_console(slug: str) -> None:
    for label in UI_LABEL.findall(CODE.sub("", RUNBOOKS[slug])):
        assert " ".join(label.split()) in _ui_strings() | ADMIN_LABELS, label


def test_every_runbook_has_chinese_translation() -> None:
    assert set(CHINESE_RUNBOOKS) == set(RUNBOOKS)


@pytest.mark.parametrize("slug", sorted(CHINESE_RUNBOOKS))
def test_chinese_runbook_matches_english(slug: str) -> None:
    """Compare the structure, commands, numbers, links and UI labels."""
    chinese = CHINESE_RUNBOOKS[slug]
    english = RUNBOOKS[slug]
    assert chinese.startswith("# ")
    assert "\n**紧急程度**" in chinese
    assert tuple(re.findall(r"^## (.+)$", chinese, re.MULTILINE)) == CHINESE_SECTIONS
    assert CJK_LINE_BREAK.search(chinese) is None, CJK_LINE_BREAK.search(chinese)
    assert sorted(FENCE.findall(chinese)) == sorted(FENCE.findall(english))
    chinese = FENCE.sub("", chinese)
    english = FENCE.sub("", english)
    assert sorted(CODE.findall(chinese)) == sorted(CODE.findall(english))
    assert sorted(LINK.findall(chinese)) == sorted(LINK.findall(english))
    chinese = LINK.sub("]", CODE.sub("", chinese))
    english = LINK.sub("]", CODE.sub("", english))
    assert set(re.findall(r"\d+", chinese)) == set(re.findall(r"\d+", english))
    labels = {" ".join(label.split()) for label in UI_LABEL.findall(english)}
    assert set(UI_LABEL.findall(chinese)) == {_translate_label(label) for label in labels}


@cache
def _chinese_ui_strings() -> dict[str, str]:
    """Map UI strings to their Chinese translations, omitting plurals, which runbooks do not use."""
    catalog = translations.read_catalog("zh_Hans")
    return {
        str(message.id): str(message.string)
        for message in catalog
        if isinstance(message.id, str) and message.string
    }


def _translate_label(label: str) -> str:
    """Return the Chinese form of a UI label. Django admin labels are not in the project's catalog."""
    return {"Periodic tasks": "周期性任务"}.get(label) or _chinese_ui_strings()[label]


def test_html_in_markdown_is_escaped() -> None:
    text = (
        'a <script>alert(1)</script> <img src=x onerror=y>\n\n<div onclick="x">b</div>\n\n[c](node-down.md)'
    )
    html = runbooks.to_html(text)
    assert isinstance(html, SafeString)
    rendered = Template("{{ html }}").render(Context({"html": html}))
    assert "<script" not in rendered
    assert "<img" not in rendered
    assert "<div" not in rendered
    assert 'href="/runbooks/node-down/"' in rendered


def test_runbook_uses_active_language_with_english_fallback() -> None:
    with translation.override("zh-hans"):
        runbook = runbooks.find("node-down")
    assert runbook is not None
    assert runbook.language == "zh-hans"
    assert "<h2>含义</h2>" in runbook.html
    with translation.override("de"):
        runbook = runbooks.find("node-down")
    assert runbook is not None
    assert runbook.language == "en"


def test_embedded_runbook_headings_are_demoted() -> None:
    runbook = runbooks.find("node-down")
    assert runbook is not None
    assert "<h2>Meaning</h2>" in runbook.html
    assert "<h3>Meaning</h3>" in runbook.embedded_html
    assert "<h2>" not in runbook.embedded_html


def test_a_table_scrolls_instead_of_widening_the_page() -> None:
    html = runbooks.to_html("| Reason | Cause |\n| --- | --- |\n| maxlen | The queue is full. |")
    assert html.startswith('<div class="scroll" tabindex="0"><table class="table">')
    assert html.endswith("</table></div>")
