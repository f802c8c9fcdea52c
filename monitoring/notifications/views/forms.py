"""Forms for notification channels and routes. Secrets are write-only."""

from __future__ import annotations

from typing import Any, ClassVar, Final

from django import forms
from django.conf import settings
from django.utils.timezone import get_current_timezone_name
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from monitoring.alerts.views.rule_fields import LabelsField, TimeZoneField
from monitoring.models import Channel, Route
from monitoring.models.alerts import Severity
from monitoring.notifications.channel_settings import ChannelSettings
from monitoring.notifications.transports import TRANSPORTS

MAX_TEXT_LENGTH: Final = 2000
MAX_ROUTE_LABELS: Final = 20
SENSITIVE_FIELD_SUFFIX: Final = "_password"
MINUTE_S: Final = 60
FIRST_ROUTE_CHOICES: Final = (
    (Severity.WARNING, gettext_lazy("Warnings and critical alerts")),
    (Severity.CRITICAL, gettext_lazy("Only critical alerts")),
    ("", gettext_lazy("No alerts until I add a route")),
)


class ChannelForm(forms.Form):
    """Base form for channels. A field in ``secrets`` keeps its stored value if it is left empty."""

    kind: ClassVar[str]
    secrets: ClassVar[tuple[str, ...]] = ()

    name = forms.CharField(max_length=100)
    language = forms.ChoiceField(choices=settings.LANGUAGES, initial=settings.LANGUAGE_CODE)
    zone = TimeZoneField(max_length=60, required=False)
    route = forms.ChoiceField(choices=FIRST_ROUTE_CHOICES, initial=Severity.WARNING, required=False)
    """For a new channel: the minimum severity of its first route, or empty for no route."""

    def __init__(self, data: Any = None, *, channel: Channel) -> None:
        public_settings = {
            name: value for name, value in channel.settings.items() if name not in self.secrets
        }
        # Recipients of a new channel probably share the user's time zone. Existing channels without a zone
        # use UTC.
        zone = "UTC" if channel.pk else get_current_timezone_name()
        super().__init__(
            data, initial={"name": channel.name, "zone": zone, **public_settings}, label_suffix=""
        )
        self.channel = channel

    def clean_name(self) -> str:
        """Require a name that is unique, ignoring case."""
        name = str(self.cleaned_data["name"])
        if Channel.objects.filter(name__iexact=name).exclude(pk=self.channel.pk).exists():
            raise forms.ValidationError(_("A channel with this name already exists."))
        return name

    def clean(self) -> dict[str, Any]:
        cleaned = super().clean() or {}
        if not self.errors:
            self.settings = self.new_settings()
            try:
                TRANSPORTS[self.kind].check(ChannelSettings.decode(self.settings))
            except ValueError as error:
                raise forms.ValidationError(str(error)) from error
        return cleaned

    def new_settings(self) -> dict[str, Any]:
        """Return the submitted settings, with stored values for empty secrets."""
        submitted = {
            name.removesuffix(SENSITIVE_FIELD_SUFFIX): value
            for name, value in self.cleaned_data.items()
            if name not in ("name", "route")
        }
        current = self.channel.settings
        return {
            name: current.get(name, "") if name in self.secrets and not value else value
            for name, value in submitted.items()
        }

    def apply(self) -> Channel:
        """Return the updated channel without saving it."""
        self.channel.name = self.cleaned_data["name"]
        self.channel.settings = self.settings
        return self.channel


class EmailForm(ChannelForm):
    """An email channel. Addresses can be separated by commas, semicolons or whitespace."""

    kind = Channel.Kind.EMAIL
    to = forms.CharField(max_length=MAX_TEXT_LENGTH)

    def __init__(self, data: Any = None, *, channel: Channel) -> None:
        super().__init__(data, channel=channel)
        self.initial["to"] = "\n".join(channel.settings.get("to", []))

    def clean_to(self) -> list[str]:
        """Return the addresses as a list without duplicates."""
        text = str(self.cleaned_data["to"]).replace(",", " ").replace(";", " ")
        return list(dict.fromkeys(text.split()))


class WebhookForm(ChannelForm):
    """A webhook channel, with its URL and signing secret."""

    kind = Channel.Kind.WEBHOOK
    secrets = ("url", "secret")
    # Re-authentication stores the submitted form, except for fields with "password" in their name.
    url_password = forms.CharField(max_length=MAX_TEXT_LENGTH, required=False)
    secret_password = forms.CharField(max_length=200, required=False)


class AppriseForm(ChannelForm):
    """A chat or pager channel, with its Apprise URL."""

    kind = Channel.Kind.APPRISE
    secrets = ("url",)
    url_password = forms.CharField(max_length=MAX_TEXT_LENGTH, required=False)


CHANNEL_FORMS: Final[dict[str, type[ChannelForm]]] = {
    form.kind: form for form in (EmailForm, WebhookForm, AppriseForm)
}


class RouteForm(forms.ModelForm):
    labels = LabelsField(max_length=MAX_TEXT_LENGTH, required=False, max_labels=MAX_ROUTE_LABELS)
    minutes = forms.IntegerField(min_value=0, max_value=7 * 24 * 60, required=False)
    position = forms.IntegerField(min_value=0, max_value=999, required=False)

    class Meta:
        model = Route
        fields = ("channel", "min_severity", "labels", "send_resolved", "enabled", "position")

    def __init__(self, data: Any = None, *, route: Route) -> None:
        super().__init__(data, instance=route, initial={"minutes": route.after // MINUTE_S}, label_suffix="")

    def clean(self) -> dict[str, Any]:
        cleaned = super().clean() or self.cleaned_data
        self.instance.after = (cleaned.get("minutes") or 0) * MINUTE_S
        return {**cleaned, "position": cleaned.get("position") or 0}


CHANNEL_TITLES: Final = {
    Channel.Kind.EMAIL: gettext_lazy("Email"),
    Channel.Kind.WEBHOOK: gettext_lazy("Webhook"),
    Channel.Kind.APPRISE: gettext_lazy("Chat or pager"),
}
