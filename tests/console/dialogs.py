"""Helpers that fill in and submit operation dialogs."""

from __future__ import annotations

import re
from typing import Any

from django.test import Client


def confirm(client: Client, url: str, form: dict[str, Any], **kwargs: Any) -> Any:
    """Request the plan for ``form``, then confirm that plan and return the response."""
    preview = client.post(url, {**form, "dry_run": "1"}, **kwargs)
    plan_token = (
        preview.context["fingerprint"]
        if preview.context is not None and "fingerprint" in preview.context
        else ""
    )
    # As a browser does, submit the cutoff of a selection. On RabbitMQ, a new one changes every second.
    cutoff = dict(re.findall(r'type="hidden" name="(end)" value="(\d+)"', preview.content.decode()))
    return client.post(url, {"fingerprint": plan_token, **cutoff, **form}, **kwargs)


def risk_values(dialog: str) -> list[str]:
    """Return the values of the checkboxes with which a dialog asks to accept risks."""
    return re.findall(r'name="accept_risks" value="([^"]+)"', dialog)
