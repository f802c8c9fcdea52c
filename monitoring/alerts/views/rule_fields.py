"""Form fields for durations, labels and time zones."""

from __future__ import annotations

import re
from typing import Any, Final

from django import forms
from django.core.exceptions import ValidationError
from django.utils.translation import gettext as _

from brokers.framework.live.locale import find_time_zone
from monitoring.alerts.views.rule_descriptions import format_labels

SECONDS_PER_UNIT: Final = {"": 1, "s": 1, "min": 60, "m": 60, "h": 3600, "d": 86_400}
_DURATION_PART: Final = re.compile(r"\s*(\d+(?:\.\d+)?)\s*([a-z]*)")
_LABEL_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,49}")
DEFAULT_MAX_LABELS: Final = 10


class DurationField(forms.CharField):
    """A duration in seconds, entered as 90, 90 s, 5 min, 1 h 30 min or 2 d."""

    def __init__(self, *, max_seconds: int, **kwargs: Any) -> None:
        super().__init__(max_length=30, **kwargs)
        self.max_seconds = max_seconds

    def prepare_value(self, value: Any) -> Any:
        return format_duration(value) if isinstance(value, int | float) else value

    def clean(self, value: Any) -> int:
        text = super().clean(value)
        if not text:
            return 0
        seconds = parse_duration(text)
        if seconds is None:
            raise ValidationError(
                _("%(text)s is not a valid duration. Use a format such as 30 s, 5 min, 2 h or 1 d.")
                % {"text": text}
            )
        if seconds > self.max_seconds:
            raise ValidationError(
                _("Enter a duration of at most %(max)s.") % {"max": format_duration(self.max_seconds)}
            )
        return round(seconds)


def parse_duration(text: str) -> float | None:
    """Return the duration in ``text`` in seconds, or None if it is invalid."""
    rest = text.strip().lower()
    total = 0.0
    if not rest:
        return None
    while rest:
        match = _DURATION_PART.match(rest)
        if match is None or match[2] not in SECONDS_PER_UNIT:
            return None
        total += float(match[1]) * SECONDS_PER_UNIT[match[2]]
        rest = rest[match.end() :].strip()
    return total


def format_duration(seconds: float) -> str:
    """Format ``seconds`` in the syntax that ``parse_duration`` accepts."""
    if seconds == 0:
        return "0 s"
    parts = []
    rest = round(seconds)
    for unit in ("d", "h", "min"):
        count, rest = divmod(rest, SECONDS_PER_UNIT[unit])
        if count:
            parts.append(f"{count} {unit}")
    if rest:
        parts.append(f"{rest} s")
    return " ".join(parts)


def parse_valid_labels(text: str) -> dict[str, str]:
    """Return the labels in ``text``, ignoring malformed parts."""
    pairs = (part.partition("=") for part in text.split(","))
    return {
        name.strip(): label_value.strip()
        for name, _separator, label_value in pairs
        if name.strip() and label_value.strip()
    }


class LabelsField(forms.CharField):
    """Up to ``max_labels`` name-value pairs, entered as team=payments, area=orders."""

    def __init__(self, *, max_labels: int = DEFAULT_MAX_LABELS, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.max_labels = max_labels

    def prepare_value(self, value: Any) -> Any:
        if isinstance(value, dict):
            return format_labels(value)
        return value

    def clean(self, value: Any) -> dict[str, str]:
        labels: dict[str, str] = {}
        for part in (super().clean(value) or "").split(","):
            if not part.strip():
                continue
            name, separator, label_value = (piece.strip() for piece in part.partition("="))
            if not separator or not label_value or not _LABEL_NAME.fullmatch(name):
                raise ValidationError(
                    _("%(text)s is not a valid label. Use the format team=payments.")
                    % {"text": part.strip()[:60]}
                )
            labels[name] = label_value[:100]
        if len(labels) > self.max_labels:
            raise ValidationError(_("Enter at most %(max)d labels.") % {"max": self.max_labels})
        return labels


class TimeZoneField(forms.CharField):
    """A time zone name, normalized to its canonical spelling. Defaults to UTC."""

    def clean(self, value: Any) -> str:
        name = super().clean(value) or "UTC"
        zone = find_time_zone(name)
        if zone is None:
            raise ValidationError(_("Unknown time zone: %(name)s.") % {"name": name})
        return zone
