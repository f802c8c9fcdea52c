"""``mqconsole secrets rotate``: re-encrypt all secrets in the database with the current key."""

from __future__ import annotations

from typing import Any

from allauth.mfa.models import Authenticator
from django.apps import apps
from django.core.management.base import BaseCommand, CommandParser
from django.db import connection, transaction
from django.db.models import Model

from brokers.framework.db.encrypted_fields import (
    EncryptedJSONField,
    decrypt,
    encrypt,
    is_encrypted,
    uses_current_key,
)
from brokers.management.subcommands import Subcommands
from mqconsole.accounts.mfa import ENCRYPTION_LABEL


class Command(BaseCommand):
    """Re-encrypt the secrets in the database. First set the new key in MQ_SECRET_KEY and the previous key in
    MQ_OLD_SECRET_KEYS.
    """

    help = __doc__
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        Subcommands(parser).add("rotate", "re-encrypt all secrets with the current key")

    def handle(self, *args: Any, **options: Any) -> None:
        with transaction.atomic():
            count = self._rotate_second_factors()
            for model in apps.get_models():
                for field in model._meta.concrete_fields:
                    if isinstance(field, EncryptedJSONField):
                        count += self._rotate_column(model, str(field.column), field.label)
        self.stdout.write(f"Re-encrypted {count} secrets with the current key.")

    @staticmethod
    def _rotate_column(model: type[Model], column: str, label: str) -> int:
        """Re-encrypt one column with raw SQL, because the ORM returns only decrypted values."""
        quote = connection.ops.quote_name
        table = model._meta.db_table
        key = str(model._meta.pk.column)
        with connection.cursor() as cursor:
            cursor.execute(f"SELECT {quote(key)}, {quote(column)} FROM {quote(table)}")  # noqa: S608  names of the schema
            outdated = [(pk, text) for pk, text in cursor.fetchall() if text and not uses_current_key(text)]
            for pk, text in outdated:
                plaintext = decrypt(text, label) if is_encrypted(text) else text
                cursor.execute(
                    f"UPDATE {quote(table)} SET {quote(column)} = %s WHERE {quote(key)} = %s",  # noqa: S608  the same
                    [encrypt(plaintext, label), pk],
                )
        return len(outdated)

    @staticmethod
    def _rotate_second_factors() -> int:
        """Re-encrypt the second-factor secrets, which are nested in a JSON field."""
        count = 0
        for row in Authenticator.objects.all():
            changed = {
                name: encrypt(decrypt(text, ENCRYPTION_LABEL), ENCRYPTION_LABEL)
                for name, text in row.data.items()
                if isinstance(text, str) and is_encrypted(text) and not uses_current_key(text)
            }
            if changed:
                row.data |= changed
                row.save(update_fields=["data"])
                count += len(changed)
        return count
