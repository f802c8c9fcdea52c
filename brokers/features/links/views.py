"""The page and the dialogs for shovels and federation."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, ClassVar, Final

from django.http import QueryDict
from django.utils.translation import gettext_lazy

from brokers.adapters.interfaces.shovels import URI_KEYS, Component, LinkKey, without_credentials
from brokers.domain.health import Health
from brokers.features.links import operations
from brokers.features.links.graph import links_with_statistics
from brokers.features.topology.views.pages import parse_headers
from brokers.framework.live.page import Page
from brokers.framework.live.state import State
from brokers.framework.permissions.authorization import VIEW
from brokers.framework.ui.form_values import definition_text
from brokers.framework.ui.operation_dialog import OperationView
from brokers.framework.ui.operation_forms import (
    ListField,
    OperationForm,
    ParsedField,
)
from brokers.framework.ui.queue_dialogs import FormOperationView

MAX_ROWS: Final = 500
"""Max number of shovels, and of federation links, on the page. Links that are down are listed first."""


class LinksPage(Page):
    permission = VIEW
    template = "links/page.html"
    section = "topology"
    partials = ("links/_links.html",)
    changes_with = ("health", "tick")

    def context(self, state: State) -> dict[str, Any]:
        health = state.health or Health()
        return {
            "is_known": state.health is not None,
            "health": health,
            "shovels": [link for link in links_with_statistics(state) if link.component == "shovel"],
            "max_rows": MAX_ROWS,
            "shovels_error": health.unreadable.get("shovels", ""),
            "federation_error": health.unreadable.get("federation", ""),
        }


class LinkDefinitionForm(OperationForm):
    """The definition of a shovel or upstream. ``keys`` have their own input, and the others share a text area."""

    shown = ListField(str)
    definition = ParsedField(lambda text: parse_headers(text, json_types=(str, int, float, bool, list, dict)))

    def __init__(self, data: QueryDict, keys: Collection[str]) -> None:
        super().__init__(data)
        self._keys = keys
        self.fields |= {key: ParsedField(str) for key in keys}

    def to_params(self) -> dict[str, Any]:
        # Only a key that the dialog showed can have been removed.
        removed = dict.fromkeys(self.cleaned_data["shown"])
        entered = {key: self.cleaned_data[key] for key in self._keys if self.cleaned_data[key]}
        return {"definition": {**removed, **self.cleaned_data["definition"], **entered}}


class SetShovelView(FormOperationView):
    """Create a shovel, or edit the one that ``vhost`` and ``name`` in the query identify."""

    kind = operations.SetShovel()
    title = kind.title
    confirm_label = gettext_lazy("Save")
    parent = ("links",)
    fields_template = "links/_fields.html"
    inputs = ("name", "vhost", "test_connection")
    verbatim_inputs = ("name", "vhost")
    submission_inputs = ("definition",)
    initial: ClassVar = {"vhost": "/"}
    component: ClassVar[Component] = "shovel"
    labels: ClassVar = {
        "src-uri": gettext_lazy("Source URI"),
        "dest-uri": gettext_lazy("Destination URI"),
        "src-queue": gettext_lazy("Source queue"),
        "dest-queue": gettext_lazy("Destination queue"),
        "src-exchange": gettext_lazy("Or source exchange"),
        "dest-exchange": gettext_lazy("Or destination exchange"),
    }
    """The keys of the definition that have their own input. The others share a text area."""
    common_keys = "src-exchange-key, dest-exchange-key, src-prefetch-count, src-delete-after, ack-mode"

    def get_form(self, data: QueryDict) -> OperationForm:
        return LinkDefinitionForm(data, self.labels)

    def extra_context(self, form: QueryDict) -> dict[str, Any]:
        link = LinkKey(self.component, form.get("vhost", "/"), form.get("name", ""))
        stored = without_credentials(self.cluster.adapter().shovels().find(link) or {}) if link.name else {}
        values: dict[str, Any] = {**form.dict(), "shown": form.getlist("shown")}
        if not self.is_submitted(form):
            shown = {key: value for key, value in stored.items() if key not in URI_KEYS}
            # An empty input removes its key, so an empty name (the default exchange) goes in the text area.
            others = {key: value for key, value in shown.items() if key not in self.labels or not value}
            values = {**shown, "shown": list(shown), "definition": definition_text(others)}
        labels = self.labels.items()
        return {
            "values": values,
            "is_edit": bool(stored),
            "uris": [
                (key.replace("-", "_"), label, stored.get(key, ""))
                for key, label in labels
                if key in URI_KEYS
            ],
            "resources": [(key, label, values.get(key, "")) for key, label in labels if key not in URI_KEYS],
            "common_keys": self.common_keys,
        }


class SetUpstreamView(SetShovelView):
    kind = operations.SetUpstream()
    title = kind.title
    component = "federation-upstream"
    labels: ClassVar = {"uri": gettext_lazy("Upstream URI")}
    common_keys = "exchange, queue, max-hops, prefetch-count, expires, message-ttl, ack-mode"


class LinkView(OperationView):
    """Run an operation on the shovel or upstream in the URL. ``component`` in the query selects the type."""

    parent = ("links",)
    hidden_inputs = ("component",)

    def heading(self, form: QueryDict) -> str:
        return f"{self.kind.title}: {self.names['name']}"


class CheckLinkView(LinkView):
    kind = operations.CheckLink()


class PauseLinkView(LinkView):
    kind = operations.PauseLink()


class ResumeLinkView(LinkView):
    kind = operations.ResumeLink()


class RestartLinkView(LinkView):
    kind = operations.RestartLink()


class DeleteLinkView(LinkView):
    kind = operations.DeleteLink()
