"""URLs for exchanges, bindings and policies, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.topology.views.actions import (
    BindQueueView,
    BindView,
    DeclareExchangeView,
    DeleteExchangeView,
    DeletePolicyView,
    SetPolicyView,
    UnbindQueueView,
    UnbindView,
)
from brokers.topology.views.delayed import DelayedView, DiscardDelayedView, ReleaseDelayedView
from brokers.topology.views.pages import ExchangePage, ExchangesPage, PoliciesPage, RoutePage, TopologyPage
from brokers.topology.views.shovels import LinksPage
from brokers.topology.views.traffic import DefaultExchangePage
from brokers.ui.base import view_for_page

_DELAYED = "topology/exchanges/of/<name:vhost>/<name:name>/delayed"

urlpatterns = [
    path("shovels/", view_for_page(LinksPage), name="links"),
    path("topology/", view_for_page(TopologyPage), name="topology"),
    path("topology/route/", view_for_page(RoutePage), name="route"),
    path("topology/exchanges/", view_for_page(ExchangesPage), name="exchanges"),
    path("topology/exchanges/declare/", DeclareExchangeView.as_view(), name="exchange-declare"),
    path("topology/exchanges/of/<name:vhost>/<name:name>/", view_for_page(ExchangePage), name="exchange"),
    path("topology/exchanges/of/<name:vhost>/<name:name>/bind/", BindView.as_view(), name="bind"),
    path("topology/exchanges/of/<name:vhost>/<name:name>/unbind/", UnbindView.as_view(), name="unbind"),
    path(
        "topology/exchanges/of/<name:vhost>/<name:name>/delete/",
        DeleteExchangeView.as_view(),
        name="exchange-delete",
    ),
    path(
        "topology/exchanges/default/<name:vhost>/",
        view_for_page(DefaultExchangePage),
        name="default-exchange",
    ),
    path("queues/<name:vhost>/<name:name>/bind/", BindQueueView.as_view(), name="queue-bind"),
    path("queues/<name:vhost>/<name:name>/unbind/", UnbindQueueView.as_view(), name="queue-unbind"),
    path(f"{_DELAYED}/", DelayedView.as_view(), name="delayed"),
    path(f"{_DELAYED}/<int:position>/", DelayedView.as_view(), name="delayed-message"),
    path(f"{_DELAYED}/release/", ReleaseDelayedView.as_view(), name="delayed-release"),
    path(f"{_DELAYED}/discard/", DiscardDelayedView.as_view(), name="delayed-discard"),
    path("topology/policies/", view_for_page(PoliciesPage), name="policies"),
    path("topology/policies/set/", SetPolicyView.as_view(), name="policy-set"),
    path(
        "topology/policies/of/<name:vhost>/<name:name>/delete/",
        DeletePolicyView.as_view(),
        name="policy-delete",
    ),
]
