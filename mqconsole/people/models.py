"""The people who use the console, and the programs that use it in their names."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Collection, Iterator
from datetime import datetime
from typing import Final

from django.conf import settings
from django.contrib.auth.models import AbstractUser
from django.db import models
from django.utils import timezone
from django.utils.crypto import salted_hmac
from django.utils.functional import cached_property
from django.utils.translation import gettext_lazy as _

from brokers.models import Cluster
from brokers.shared.authorization import (
    MANAGE,
    OPERATE,
    READ,
    Principal,
)
from mqconsole.people.roles import ADMIN, HANDLE, SHIPPED

SALT: Final = "mqconsole.people.session"


def _word() -> str:
    return secrets.token_hex(8)


class User(AbstractUser):
    """A person. What they may do comes from their roles, which are groups (see ``roles``)."""

    session_word = models.CharField(
        max_length=32,
        default=_word,
        editable=False,
        help_text="Sessions that began under another one are over.",
    )

    def __str__(self) -> str:
        return self.get_full_name() or self.get_username()

    @property
    def role(self) -> str:
        """The strongest of the person's roles, for showing. Those that ship come before others."""
        if self.is_superuser:
            return ADMIN
        names = sorted(group.name for group in self.groups.all())
        return next((name for name in (*reversed(SHIPPED), *names) if name in names), "no role")

    def get_session_auth_hash(self) -> str:
        """What a session rests on: the password, and the word that ``end_sessions`` changes."""
        return self._session_hash(None)

    def get_session_auth_fallback_hash(self) -> Iterator[str]:
        """The same with the keys from before a rotation."""
        for key in settings.SECRET_KEY_FALLBACKS:
            yield self._session_hash(key)

    def _session_hash(self, key: str | None) -> str:
        value = f"{self.password}:{self.session_word}"
        return salted_hmac(SALT, value, secret=key, algorithm="sha256").hexdigest()

    def end_sessions(self) -> None:
        """Sign the person out everywhere, within seconds also of open pages."""
        self.session_word = _word()
        self.save(update_fields=["session_word"])


class ApiToken(models.Model):
    """A program's key to the API, in the name of a person: it may never do more than that person.

    Only the SHA-256 of the key is kept. The key has 256 random bits, so there is nothing to guess and no need
    for a slow hash.
    """

    class Scope(models.TextChoices):
        READ = "read", _("read: looks")
        OPERATE = "operate", _("operate: also begins operations")
        ADMIN = "admin", _("admin: also what cannot be taken back")
        METRICS = "metrics", _("metrics: reads figures for other tools")

    PREFIX: Final = "mqc_"

    owner = models.ForeignKey(settings.AUTH_USER_MODEL, on_delete=models.CASCADE, related_name="api_tokens")
    name = models.CharField(_("name"), max_length=80, help_text=_("What uses it, as the audit will name it."))
    digest = models.CharField(max_length=64, unique=True, editable=False)
    start = models.CharField(max_length=12, editable=False, help_text="The key's first characters.")
    scope = models.CharField(_("scope"), max_length=10, choices=Scope.choices, default=Scope.READ)
    all_clusters = models.BooleanField(
        _("all clusters"), default=False, help_text=_("Also those that are added later.")
    )
    clusters = models.ManyToManyField(
        Cluster, blank=True, help_text=_("The only ones that it reaches, unless it reaches all.")
    )
    created = models.DateTimeField(default=timezone.now)
    expires = models.DateTimeField(_("expires"))
    last_used = models.DateTimeField(null=True, editable=False)
    last_address = models.CharField(max_length=45, blank=True, editable=False)
    proven = models.DateTimeField(
        null=True, editable=False, help_text="When the owner last gave the password for it."
    )
    revoked = models.DateTimeField(null=True, editable=False)

    class Meta:
        ordering = ("-created", "-pk")

    def __str__(self) -> str:
        return f"{self.name} ({self.start}…)"

    @classmethod
    def make(
        cls, owner: User, name: str, scope: str, expires: datetime, clusters: Collection[Cluster] = ()
    ) -> tuple[ApiToken, str]:
        """A new token and its key, which is not kept anywhere: it can be shown this once.

        It is for ``clusters``, or for all when none are given.
        """
        key = cls.PREFIX + secrets.token_urlsafe(32)
        token = cls.objects.create(
            owner=owner,
            name=name,
            scope=scope,
            expires=expires,
            digest=cls.hash(key),
            start=key[:10],
            all_clusters=not clusters,
        )
        token.clusters.set(clusters)
        return token, key

    @staticmethod
    def hash(key: str) -> str:
        """As which a key is kept."""
        return hashlib.sha256(key.encode()).hexdigest()

    @cached_property
    def principal(self) -> Principal:
        """The owner, restricted to this token's clusters and scope."""
        clusters = None if self.all_clusters else frozenset(self.clusters.values_list("slug", flat=True))
        withheld: dict[str, set[str]] = {
            self.Scope.ADMIN: set(),
            self.Scope.OPERATE: {MANAGE},
            self.Scope.READ: {MANAGE, OPERATE, HANDLE},
            self.Scope.METRICS: {MANAGE, OPERATE, HANDLE, READ},
        }
        return Principal(self.owner, clusters, frozenset(withheld[self.scope]))

    @property
    def state(self) -> str:
        """In a word, for showing."""
        if self.revoked is not None:
            return "revoked"
        return "expired" if self.expires <= timezone.now() else "valid"

    def revoke(self) -> None:
        """Never accept it again."""
        if self.revoked is None:
            self.revoked = timezone.now()
            self.save(update_fields=["revoked"])
