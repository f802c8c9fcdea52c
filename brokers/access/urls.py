"""URLs for virtual hosts, broker users and permissions, relative to ``clusters/<slug>/``."""

from django.urls import path

from brokers.access.views.actions import (
    ChangeBrokerUserView,
    ClearPermissionView,
    ClearTopicPermissionView,
    DeleteBrokerUserView,
    DeleteVHostView,
    SetBrokerUserView,
    SetPermissionView,
    SetTopicPermissionView,
    SetUserLimitsView,
    SetVHostView,
)
from brokers.access.views.pages import BrokerUserPage, BrokerUsersPage, VHostsPage
from brokers.ui.base import view_for_page

_USER = "settings/users/of/<name:user>"

urlpatterns = [
    path("settings/vhosts/", view_for_page(VHostsPage), name="settings-vhosts"),
    path("settings/vhosts/set/", SetVHostView.as_view(), name="vhost-set"),
    path("settings/vhosts/of/<name:vhost>/delete/", DeleteVHostView.as_view(), name="vhost-delete"),
    path("settings/users/", view_for_page(BrokerUsersPage), name="settings-users"),
    path("settings/users/add/", SetBrokerUserView.as_view(), name="broker-user-add"),
    path(f"{_USER}/", view_for_page(BrokerUserPage), name="settings-user"),
    path(f"{_USER}/change/", ChangeBrokerUserView.as_view(), name="broker-user-change"),
    path(f"{_USER}/limits/", SetUserLimitsView.as_view(), name="user-limits-set"),
    path(f"{_USER}/delete/", DeleteBrokerUserView.as_view(), name="broker-user-delete"),
    path(f"{_USER}/permission/", SetPermissionView.as_view(), name="permission-set"),
    path(f"{_USER}/permission/<name:vhost>/clear/", ClearPermissionView.as_view(), name="permission-clear"),
    path(f"{_USER}/topics/", SetTopicPermissionView.as_view(), name="topic-permission-set"),
    path(
        f"{_USER}/topics/<name:vhost>/<name:exchange>/clear/",
        ClearTopicPermissionView.as_view(),
        name="topic-permission-clear",
    ),
]
