"""URLs for virtual hosts, broker users and permissions, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.features.access.views import actions, pages
from brokers.framework.ui.base import view_for_page

_USER = "settings/users/of/<name:user>"

urlpatterns = [
    path("settings/vhosts/", view_for_page(pages.VHostsPage), name="settings-vhosts"),
    path("settings/vhosts/set/", actions.SetVHostView.as_view(), name="vhost-set"),
    path("settings/vhosts/of/<name:vhost>/delete/", actions.DeleteVHostView.as_view(), name="vhost-delete"),
    path("settings/users/", view_for_page(pages.BrokerUsersPage), name="settings-users"),
    path("settings/users/add/", actions.SetBrokerUserView.as_view(), name="broker-user-add"),
    path(f"{_USER}/", view_for_page(pages.BrokerUserPage), name="settings-user"),
    path(f"{_USER}/change/", actions.ChangeBrokerUserView.as_view(), name="broker-user-change"),
    path(f"{_USER}/limits/", actions.SetUserLimitsView.as_view(), name="user-limits-set"),
    path(f"{_USER}/delete/", actions.DeleteBrokerUserView.as_view(), name="broker-user-delete"),
    path(f"{_USER}/permission/", actions.SetPermissionView.as_view(), name="permission-set"),
    path(
        f"{_USER}/permission/<name:vhost>/clear/",
        actions.ClearPermissionView.as_view(),
        name="permission-clear",
    ),
    path(f"{_USER}/topics/", actions.SetTopicPermissionView.as_view(), name="topic-permission-set"),
    path(
        f"{_USER}/topics/<name:vhost>/<name:exchange>/clear/",
        actions.ClearTopicPermissionView.as_view(),
        name="topic-permission-clear",
    ),
]
