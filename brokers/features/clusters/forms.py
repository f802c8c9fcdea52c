"""The cluster form for the settings pages and the Django admin. Each cluster type has its own fields."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, cast

from django import forms
from django.utils.text import slugify
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from brokers import adapters
from brokers.adapters.rabbitmq import endpoints
from brokers.adapters.rabbitmq.commands import Commands
from brokers.models import Cluster
from brokers.system.secret_url import SecretUrl

MAX_URLS_LENGTH: Final = 4000


def unique_slug(name: str) -> str:
    """Return a slug for ``name`` that no cluster has."""
    base_slug = slugify(name)[:40] or "cluster"
    taken = set(Cluster.objects.filter(slug__startswith=base_slug).values_list("slug", flat=True))
    numbered_slugs = (f"{base_slug}-{number}" for number in range(2, len(taken) + 3))
    return next(slug for slug in (base_slug, *numbered_slugs) if slug not in taken)


class AddressesField(forms.CharField):
    """URLs, one per line. A password that was entered in a URL by mistake is masked when redisplayed."""

    def prepare_value(self, value: Any) -> Any:
        return value and "\n".join(str(SecretUrl(line, "path")) for line in value.splitlines())


class ClusterForm(forms.ModelForm):
    """A cluster and its connection settings. The password is write-only, and kept if left empty."""

    urls = AddressesField(
        label=gettext_lazy("Management URLs"),
        help_text=gettext_lazy(
            "RabbitMQ only. One URL per line, for several nodes: https://rabbit1.example.com:15671"
        ),
        widget=forms.Textarea(attrs={"rows": 3}),
        max_length=MAX_URLS_LENGTH,
        required=False,
    )
    user = forms.CharField(
        label=gettext_lazy("User"),
        help_text=gettext_lazy(
            "RabbitMQ only. Needs the monitoring tag for read-only access, or the administrator tag to "
            "make changes."
        ),
        max_length=255,
        required=False,
    )
    password = forms.CharField(
        label=gettext_lazy("Password"),
        help_text=gettext_lazy(
            "RabbitMQ only. Stored encrypted and never displayed. Leave empty to keep the current password."
        ),
        widget=forms.PasswordInput(attrs={"autocomplete": "new-password"}),
        max_length=1000,
        required=False,
        strip=False,
    )
    amqp = AddressesField(
        label=gettext_lazy("AMQP URLs"),
        help_text=gettext_lazy(
            "RabbitMQ only. Needed only if clients connect to other hosts. The ports are detected "
            "automatically."
        ),
        widget=forms.Textarea(attrs={"rows": 2}),
        max_length=MAX_URLS_LENGTH,
        required=False,
    )

    commands_by = forms.ChoiceField(
        label=gettext_lazy("RabbitMQ CLI tools"),
        help_text=gettext_lazy("RabbitMQ only. Needed to fail over a queue and to drain a node."),
        choices=(
            ("", gettext_lazy("Disabled")),
            ("local", gettext_lazy("Run on the console's host")),
            ("ssh", gettext_lazy("Run on the host with ssh")),
            ("kubectl", gettext_lazy("Run in the pod with kubectl exec")),
            ("docker", gettext_lazy("Run in the container with docker exec")),
        ),
        required=False,
    )
    commands_to = forms.CharField(
        label=gettext_lazy("Host, pod or container"),
        help_text=gettext_lazy("For example, ops@rabbit1 or namespace/pod."),
        max_length=255,
        required=False,
    )
    commands_sudo = forms.BooleanField(label=gettext_lazy("Use sudo"), required=False)

    class Meta:
        model = Cluster
        fields = ("name", "color", "slug", "kind")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        current_settings = self.instance.settings
        self.has_password = bool(current_settings.get("password"))
        """True if a password is stored."""
        for name in ("urls", "amqp"):
            self.initial[name] = "\n".join(current_settings.get(name, ()))
        self.initial["user"] = current_settings.get("user", "")
        for name, value in (current_settings.get("commands") or {}).items():
            self.initial[f"commands_{name}"] = value
        self.fields["slug"].required = False
        if self.instance.pk:
            # The type cannot change, because all stored data about a cluster depends on it.
            self.fields.pop("kind", None)
            self.kinds = [str(self.instance.kind)]
            return
        has_embedded_cluster = Cluster.objects.filter(kind=Cluster.Kind.EMBEDDED).exists()  # in MQ_HOME
        offered = set(adapters.ADAPTER_FACTORIES) - ({adapters.EMBEDDED} if has_embedded_cluster else set())
        kind = cast("forms.TypedChoiceField", self.fields["kind"])
        kind.choices = [choice for choice in Cluster.Kind.choices if choice[0] in offered]
        self.kinds = [value for value, _label in kind.choices]
        """The cluster types that the form allows."""
        self.initial["kind"] = self.kinds[0]

    def clean_slug(self) -> str:
        """Default to the current slug, or derive a unique one from the name."""
        requested_slug = str(self.cleaned_data["slug"]) or self.instance.slug
        return requested_slug or unique_slug(str(self.cleaned_data.get("name", "")))

    def clean(self) -> dict[str, Any]:
        cleaned_data = super().clean() or {}
        if cleaned_data.get("kind", self.instance.kind) == Cluster.Kind.RABBITMQ:
            self._settings = self._clean_rabbitmq_settings(cleaned_data)
        return cleaned_data

    def save(self, commit: bool = True) -> Any:
        self.instance.settings = getattr(self, "_settings", self.instance.settings)
        return super().save(commit)

    def _clean_rabbitmq_settings(self, cleaned_data: dict[str, Any]) -> dict[str, Any]:
        """Return the new RabbitMQ settings, and add a form error for each invalid field."""
        current_settings = self.instance.settings
        urls = self._clean_urls("urls", endpoints.parse_management_url)
        amqp = self._clean_urls("amqp", endpoints.parse_amqp_url)
        if not urls and "urls" not in self.errors:
            self.add_error("urls", _("Enter the URL of the cluster's management API."))
        if not cleaned_data.get("user") and "user" not in self.errors:
            self.add_error("user", _("Enter the RabbitMQ user that the console connects as."))
        password = cleaned_data.get("password", "")
        if not password and "password" not in self.errors:
            self._check_password_reuse(urls, amqp)
            password = current_settings.get("password", "")
        settings = {"urls": urls, "user": cleaned_data.get("user", ""), "password": password}
        if amqp:
            settings["amqp"] = amqp
        if cleaned_data.get("commands_by"):
            settings["commands"] = self._clean_commands(cleaned_data)
        if "pause_secret" in current_settings:
            settings["pause_secret"] = current_settings["pause_secret"]
        return settings

    def _clean_commands(self, cleaned_data: dict[str, Any]) -> dict[str, Any]:
        commands = {name: cleaned_data.get(f"commands_{name}") for name in ("by", "to", "sudo")}
        try:
            Commands.parse(commands)
        except ValueError as error:
            self.add_error("commands_to", str(error))
        return commands

    def _clean_urls(self, name: str, parse: Callable[[SecretUrl], str]) -> list[str]:
        try:
            return endpoints.parse_urls(self.cleaned_data.get(name, ""), parse)
        except ValueError as error:
            self.add_error(name, str(error))
            return []

    def _check_password_reuse(self, urls: list[str], amqp: list[str]) -> None:
        """Add a form error unless the stored password can be reused."""
        current_settings = self.instance.settings
        if not self.has_password:
            self.add_error("password", _("Enter the user's password."))
        elif self.add_prefix("password") not in self.data:
            # The re-authentication prompt resubmits the form without its password fields.
            self.add_error(
                "password",
                _("Enter the new password again, or leave this field empty to keep the current one."),
            )
        elif not {*urls, *amqp} <= {*current_settings.get("urls", ()), *current_settings.get("amqp", ())}:
            self.add_error(
                "password",
                _("The URLs have changed. Enter the password again to confirm that it may be sent to them."),
            )
