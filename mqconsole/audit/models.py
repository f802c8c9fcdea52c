"""Audit log models. Each event contains the hash of the previous one, so changes and deletions are detectable."""

from __future__ import annotations

import hashlib
import json
from datetime import UTC
from typing import Any, ClassVar, NoReturn

from django.db import models

from brokers.text.json_input import load_json


class Event(models.Model):
    """An audited action. Events are append-only."""

    seq = models.PositiveBigIntegerField(
        primary_key=True, help_text="Sequence number, starting at 1, without gaps."
    )
    at = models.DateTimeField(db_index=True)
    kind = models.CharField(
        max_length=60, db_index=True, help_text="The event type, such as operation.done or users.signed-in."
    )
    actor = models.CharField(
        max_length=150, db_index=True, help_text="The username. Empty for actions of the console itself."
    )
    token = models.CharField(max_length=100, help_text="The API token that was used, if any.")
    address = models.CharField(max_length=45, help_text="The client's IP address.")
    cluster = models.CharField(max_length=50, db_index=True)
    subject = models.CharField(max_length=700, help_text="The object of the action.")
    operation = models.PositiveBigIntegerField(null=True, db_index=True)
    details = models.TextField(help_text="JSON.")
    previous = models.CharField(max_length=64)
    digest = models.CharField(max_length=64)

    class Meta:
        ordering = ("-seq",)
        default_permissions = ("view",)

    HASHED_FIELDS: ClassVar = (
        "seq", "kind", "actor", "token", "address", "cluster", "subject", "operation", "details", "previous",
    )  # fmt: skip

    def __str__(self) -> str:
        return f"{self.kind} {self.subject}"

    def save(self, *args: Any, **kwargs: Any) -> None:
        if not self._state.adding:
            raise TypeError("audit events cannot be changed")
        super().save(*args, **{**kwargs, "force_insert": True})

    def delete(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise TypeError("audit events cannot be deleted")

    @property
    def parsed_details(self) -> dict[str, Any]:
        details: dict[str, Any] = load_json(self.details)
        return details

    def as_dict(self) -> dict[str, Any]:
        """Return all fields except the digest, as they are hashed and exported."""
        values = {name: getattr(self, name) for name in self.HASHED_FIELDS}
        return values | {"at": self.at.astimezone(UTC).isoformat(timespec="microseconds")}

    def compute_digest(self) -> str:
        """Return the hex SHA-256 of the event as canonical JSON: sorted keys, no whitespace, ASCII."""
        text = json.dumps(self.as_dict(), sort_keys=True, separators=(",", ":"), ensure_ascii=True)
        return hashlib.sha256(text.encode("ascii")).hexdigest()


class Head(models.Model):
    """The sequence number and hash of the latest audit event. This single row is locked to append an event."""

    seq = models.PositiveBigIntegerField(default=0)
    digest = models.CharField(max_length=64, default="0" * 64)

    class Meta:
        default_permissions = ()

    def __str__(self) -> str:
        return f"{self.seq}:{self.digest}"
