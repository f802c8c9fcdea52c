"""Creates and updates the built-in alert rules after each migration, preserving user edits."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from monitoring.alerts.rules.defaults import BUILTIN_RULES
from monitoring.models import Rule

DEFINITION_FIELDS = (
    "kind", "subject_kind", "scope", "excluded", "metric", "comparison", "threshold", "clear_threshold", "limit",
    "window", "only_metric", "only_comparison", "only_threshold", "duration", "keep_firing", "severity", "labels",
    "diagnosis_filter",
)  # fmt: skip
"""The fields that define the behavior of a rule."""


def default_fields(slug: str) -> dict[str, Any]:
    names = (*DEFINITION_FIELDS, "name", "description", "builtin", "enabled", "cluster")
    return {name: getattr(BUILTIN_RULES[slug].rule, name) for name in names}


def is_edited(rule: Rule) -> bool:
    """Return True if a built-in rule differs from its defaults (False if this release has none)."""
    defaults = default_fields(rule.slug) if rule.builtin and rule.slug in BUILTIN_RULES else {}
    return any(getattr(rule, name) != value for name, value in defaults.items() if name != "description")


def sync_rules(using: str = "default") -> int:
    """Create the missing built-in rules and return how many were created.

    Existing rules are updated to the current defaults unless a user has edited them.
    """
    rules = {rule.slug: rule for rule in Rule.objects.using(using).all()}
    created = 0
    for slug in BUILTIN_RULES:
        fields = _fields_with_unique_name(slug, {rule.name for rule in rules.values() if rule.slug != slug})
        if slug not in rules:
            rules[slug] = Rule.objects.using(using).create(slug=slug, applied_defaults=fields, **fields)
            created += 1
        elif rules[slug].builtin and rules[slug].applied_defaults != fields:
            _update_if_unedited(rules[slug], fields)
    return created


def restore(slug: str) -> Rule:
    """Reset a built-in rule to its defaults. Raises ``KeyError`` if this release has none for it."""
    fields = _fields_with_unique_name(
        slug, set(Rule.objects.exclude(slug=slug).values_list("name", flat=True))
    )
    rule, _ = Rule.objects.update_or_create(slug=slug, defaults={**fields, "applied_defaults": fields})
    return rule


def _fields_with_unique_name(slug: str, used_names: Collection[str]) -> dict[str, Any]:
    """Return a built-in rule's default fields, with the slug appended to its name if that is in ``used_names``."""
    fields = default_fields(slug)
    if fields["name"] in used_names:
        fields["name"] = f"{fields['name']} ({slug})"
    return fields


def _update_if_unedited(rule: Rule, fields: Mapping[str, Any]) -> None:
    """Apply the current defaults to a rule that still matches its previous defaults."""
    previous_defaults = {**fields, **rule.applied_defaults}
    if any(getattr(rule, name) != previous_defaults[name] for name in fields if name != "description"):
        return
    for name, value in fields.items():
        # Preserve an edited description, even if no other field was edited.
        if name != "description" or rule.description == previous_defaults[name]:
            setattr(rule, name, value)
    rule.applied_defaults = dict(fields)
    rule.save()
