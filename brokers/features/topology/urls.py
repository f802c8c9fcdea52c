"""URLs for exchanges, bindings and policies, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.topology.views import actions, pages, traffic
from brokers.framework.ui.base import view_for_page

_QUEUE = "queues/<name:vhost>/<name:name>"
_EXCHANGE = "topology/exchanges/of/<name:vhost>/<name:name>"

urlpatterns = [
    path("topology/", view_for_page(pages.TopologyPage), name="topology"),
    path("topology/route/", view_for_page(pages.RoutePage), name="route"),
    path("topology/exchanges/", view_for_page(pages.ExchangesPage), name="exchanges"),
    path("topology/exchanges/declare/", actions.DeclareExchangeView.as_view(), name="exchange-declare"),
    path(f"{_EXCHANGE}/", view_for_page(pages.ExchangePage), name="exchange"),
    path(f"{_EXCHANGE}/bind/", actions.BindView.as_view(), name="bind"),
    path(f"{_EXCHANGE}/unbind/", actions.UnbindView.as_view(), name="unbind"),
    path(f"{_EXCHANGE}/delete/", actions.DeleteExchangeView.as_view(), name="exchange-delete"),
    path(
        "topology/exchanges/default/<name:vhost>/",
        view_for_page(traffic.DefaultExchangePage),
        name="default-exchange",
    ),
    path(f"{_QUEUE}/bind/", actions.BindQueueView.as_view(), name="queue-bind"),
    path(f"{_QUEUE}/unbind/", actions.UnbindQueueView.as_view(), name="queue-unbind"),
    path("topology/policies/", view_for_page(pages.PoliciesPage), name="policies"),
    path("topology/policies/set/", actions.SetPolicyView.as_view(), name="policy-set"),
    path(
        "topology/policies/of/<name:vhost>/<name:name>/delete/",
        actions.DeletePolicyView.as_view(),
        name="policy-delete",
    ),
]
