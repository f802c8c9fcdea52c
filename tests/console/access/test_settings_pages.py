"""Settings pages: virtual hosts, broker users and permissions, clusters, API tokens and the user profile."""

from __future__ import annotations

import threading
from collections.abc import Callable
from datetime import timedelta

import pytest
from django.test import Client
from django.urls import reverse
from django.utils import timezone

from brokers import adapters
from brokers.adapters.interfaces.administration import PermissionRow, TopicPermissionRow
from brokers.framework.live import watcher
from brokers.framework.live.state import Delta
from brokers.models import Cluster, Operation
from mqconsole.accounts.models import ApiToken, User
from mqconsole.accounts.reauthentication import AUTHENTICATED_AT_KEY
from mqconsole.audit.models import Event
from tests.console.fakes.cluster import FakeCluster, queue
from tests.timeouts import WAIT_TIMEOUT_S

pytestmark = pytest.mark.slow

SECRET = "correct horse battery"


@pytest.fixture
def admin(row: Cluster, login_as: Callable[[str], Client]) -> Client:
    """Return a client for an admin who has just signed in."""
    return login_as("admin")


def url(name: str, *names: object) -> str:
    return reverse(name, args=("local", *names))


def extract_plan_token(html: str) -> str:
    return html.partition('name="fingerprint" value="')[2].partition('"')[0]


def test_each_settings_page_lists_its_objects(admin: Client, fake: FakeCluster) -> None:
    pages = {
        "settings": "Data retention",
        "settings-clusters": "local",
        "settings-vhosts": 'class="name">/<',
        "settings-users": "guest",
        "settings-tokens": "No API tokens yet",
    }
    for name, expected in pages.items():
        response = admin.get(url(name))
        assert response.status_code == 200, name
        assert expected in response.content.decode(), name
    assert ".*" in admin.get(url("settings-user", "guest")).content.decode()
    assert admin.get(url("settings-user", "nobody")).status_code == 404


def test_non_admins_see_only_their_profile(viewer: Client) -> None:
    html = viewer.get(url("settings")).content.decode()
    assert reverse("profile") in html
    assert url("settings-users") not in html


def test_unavailable_cluster_is_reported(admin: Client, fake: FakeCluster) -> None:
    fake.unavailable_reason = "gone"
    for name in ("settings-vhosts", "settings-users"):
        response = admin.get(url(name))
        assert response.status_code == 200
        assert "notice bad" in response.content.decode()


def test_create_edit_and_delete_virtual_host(admin: Client, fake: FakeCluster) -> None:
    form = {"vhost": "shop", "description": "Orders", "max-queues": "10", "max-connections": ""}
    rejected = admin.post(url("vhost-set"), {**form, "max-queues": "-1", "change": "1"}).content.decode()
    # editing must not create another virtual host
    assert '<input type="hidden" name="vhost" value="shop">' in rejected
    assert admin.post(url("vhost-set"), form).status_code == 302
    created = fake.administration().all_vhosts["shop"]
    assert created.description == "Orders"
    assert dict(created.limits) == {"max-queues": 10}
    assert 'value="10"' in admin.get(url("vhost-set") + "?vhost=shop").content.decode()
    admin.post(url("vhost-set"), {**form, "max-queues": "", "tracing": "on"})
    assert not fake.administration().all_vhosts["shop"].limits
    assert fake.administration().all_vhosts["shop"].tracing
    assert "firehose on" in admin.get(url("settings-vhosts")).content.decode()
    admin.post(url("vhost-set"), form)
    assert not fake.administration().all_vhosts["shop"].tracing

    delete = url("vhost-delete", "shop")
    plan_token = extract_plan_token(admin.get(delete).content.decode())
    form_data = {"fingerprint": plan_token, "typed": "sho", "reason": "closed"}
    assert admin.post(delete, form_data).status_code == 409
    assert admin.post(delete, {**form_data, "typed": "shop"}).status_code == 302
    assert "shop" not in fake.administration().all_vhosts
    kinds = list(Operation.objects.order_by("pk").values_list("kind", "state"))
    assert kinds == [*[("set-vhost", "done")] * 3, ("delete-vhost", "done")]


@pytest.mark.parametrize(
    "form", [{"vhost": " ", "description": ""}, {"vhost": "x", "description": "", "max-queues": "many"}]
)
def test_invalid_vhost_form_changes_nothing(admin: Client, fake: FakeCluster, form: dict[str, str]) -> None:
    assert admin.post(url("vhost-set"), form).status_code == 409
    assert list(fake.administration().all_vhosts) == ["/"]


def test_password_is_sent_to_the_broker_but_never_stored(admin: Client, fake: FakeCluster) -> None:
    form = {"user": "shop", "password": SECRET, "tag": ["monitoring"]}
    assert admin.post(url("broker-user-add"), form).status_code == 302
    administration = fake.administration()
    assert administration.passwords["shop"] == SECRET
    assert administration.all_users["shop"].tags == ("monitoring",)
    stored = str(list(Operation.objects.values())) + str(list(Event.objects.values()))
    assert "shop" in stored
    assert SECRET not in stored

    change = url("broker-user-change", "shop")
    assert admin.post(change, {"change": "1", "password": "another one"}).status_code == 302
    assert administration.passwords["shop"] == "another one"
    assert not administration.all_users["shop"].tags


def test_user_limits_are_set_shown_and_removed(admin: Client, fake: FakeCluster) -> None:
    dialog = url("user-limits-set", "guest")
    users = fake.administration().all_users
    assert admin.post(dialog, {"max-connections": "0", "max-channels": "731"}).status_code == 302
    assert users["guest"].limits == {"max-connections": 0, "max-channels": 731}
    assert 'name="max-connections" value="0"' in admin.get(dialog).content.decode()
    for page in (url("settings-users"), url("settings-user", "guest")):
        assert ">731<" in admin.get(page).content.decode()
    assert (
        "whole number" in admin.post(dialog, {"max-connections": "-1", "max-channels": ""}).content.decode()
    )
    assert admin.post(dialog, {"max-connections": "", "max-channels": "731"}).status_code == 302
    assert users["guest"].limits == {"max-channels": 731}


def test_new_password_must_be_retyped_after_reauthentication(admin: Client, fake: FakeCluster) -> None:
    session = admin.session
    session[AUTHENTICATED_AT_KEY] = 0
    session.save()
    change = url("broker-user-change", "guest")
    prompt = admin.post(change, {"change": "1", "password": SECRET})
    assert prompt.status_code == 409
    assert SECRET not in prompt.content.decode()
    assert 'name="renew"' in prompt.content.decode()
    again = {"change": "1", "renew": "1", "reauthentication_password": "a long password"}
    assert "Enter the new password" in admin.post(change, again).content.decode()
    assert fake.administration().passwords["guest"] == "guest"
    assert admin.post(change, {"change": "1", "password": SECRET}).status_code == 302


def test_adding_an_existing_user_does_not_overwrite_it(admin: Client, fake: FakeCluster) -> None:
    response = admin.post(url("broker-user-add"), {"user": "guest", "password": SECRET})
    assert response.status_code == 409
    assert fake.administration().passwords["guest"] == "guest"


def test_permissions_are_set_and_cleared(admin: Client, fake: FakeCluster) -> None:
    administration = fake.administration()
    form = {"vhost": "/", "configure": "^shop", "write": "", "read": ".*"}
    assert admin.post(url("permission-set", "guest"), {**form, "read": "("}).status_code == 409
    assert admin.post(url("permission-set", "guest"), form).status_code == 302
    assert administration.permissions(user="guest") == (
        PermissionRow("^shop", "", ".*", user="guest", vhost="/"),
    )

    topic = {"vhost": "/", "exchange": "amq.topic", "write": "^a", "read": "^b"}
    assert admin.post(url("topic-permission-set", "guest"), topic).status_code == 302
    assert administration.topic_permissions() == (
        TopicPermissionRow("^a", "^b", user="guest", vhost="/", exchange="amq.topic"),
    )
    assert "amq.topic" in admin.get(url("settings-user", "guest")).content.decode()

    for name, extra in (("topic-permission-clear", ("amq.topic",)), ("permission-clear", ())):
        clear_url = url(name, "guest", "/", *extra)
        form_data = {
            "fingerprint": extract_plan_token(admin.get(clear_url).content.decode()),
            "typed": "guest",
            "reason": "leaves",
        }
        assert admin.post(clear_url, form_data).status_code == 302, name
    assert not administration.permissions()
    assert not administration.topic_permissions()


def test_permission_change_requires_recent_authentication(admin: Client, fake: FakeCluster) -> None:
    session = admin.session
    session[AUTHENTICATED_AT_KEY] = 0
    session.save()
    form = {"vhost": "/", "configure": "", "write": "", "read": ""}
    assert admin.post(url("permission-set", "guest"), form).status_code == 409
    assert fake.administration().permissions()[0].configure == ".*"


def test_a_cluster_is_added_and_changed(admin: Client) -> None:
    add = url("settings-cluster-add")
    form = {
        "name": "Far away",
        "kind": "rabbitmq",
        "urls": " http://8.8.8.8:15672/#/queues\n https://8.8.4.4:15671/api/ ",
        "user": "console",
        "password": SECRET,
        "amqp": "amqps://8.8.8.8",
    }
    assert admin.post(add, form).status_code == 302
    saved = Cluster.objects.get(slug="far-away")
    assert saved.settings == {
        "urls": ["http://8.8.8.8:15672", "https://8.8.4.4:15671"],
        "user": "console",
        "password": SECRET,
        "amqp": ["amqps://8.8.8.8:5671"],
    }
    change = url("settings-cluster", "far-away")
    html = admin.get(change).content.decode()
    assert "********" in html
    assert SECRET not in html
    without_password = {**form, "password": "", "name": "Home"}
    assert admin.post(change, without_password).status_code == 302
    saved.refresh_from_db()
    assert saved.name == "Home"
    assert saved.slug == "far-away"
    assert saved.settings["password"] == SECRET
    # A second cluster with the same name gets a different slug.
    assert admin.post(add, form).status_code == 302
    assert Cluster.objects.filter(slug="far-away-2").exists()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"urls": ""}, "Enter the URL of the cluster"),
        ({"urls": "rabbit:15672"}, "must start with https:// or http://"),
        ({"urls": "http://10.1.2.3:15672"}, "MQ_OUTGOING_ALLOWED"),
        ({"urls": f"http://me:{SECRET.split()[0]}@8.8.8.8"}, "remove the username and password"),
        ({"amqp": "http://8.8.8.8"}, "amqps://"),
        ({"amqp": "amqp://127.0.0.1"}, "MQ_OUTGOING_ALLOWED"),
        ({"user": ""}, "Enter the RabbitMQ user"),
        ({"slug": "no good"}, "valid"),
        # The stored password is never sent to a new URL, and re-authentication drops a newly typed one.
        ({"urls": "https://9.9.9.9"}, "Enter the password again"),
        ({"password": None}, "Enter the new password again"),
    ],
)
def test_invalid_cluster_form_shows_the_error(
    admin: Client, changes: dict[str, str | None], message: str
) -> None:
    settings = {"urls": ["https://8.8.8.8"], "user": "console", "password": SECRET}
    Cluster.objects.create(slug="abroad", name="Abroad", kind="rabbitmq", settings=settings)
    form = {"name": "Abroad", "slug": "abroad", "urls": "https://8.8.8.8", "user": "console", "password": ""}
    form_data = {name: value for name, value in {**form, **changes}.items() if value is not None}
    response = admin.post(url("settings-cluster", "abroad"), form_data)
    assert response.status_code == 409
    assert message in response.content.decode()
    assert SECRET.split()[0] not in response.content.decode()
    assert Cluster.objects.get(slug="abroad").settings == settings


def test_watcher_follows_changed_cluster_settings(
    admin: Client, row: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    clusters = {"old": FakeCluster(queue("old-queue")), "new": FakeCluster(queue("new-queue"))}
    monkeypatch.setitem(adapters.ADAPTER_FACTORIES, "rabbitmq", lambda options: clusters[options["user"]])
    other = Cluster.objects.create(slug="abroad", name="Abroad", kind="rabbitmq", settings={"user": "old"})
    assert "old-queue" in admin.get("/clusters/abroad/queues/").content.decode()

    def listen(delta: Delta) -> None:
        if ("/", "new-queue") in watcher.get_watcher(other).state.queues:
            notified.set()

    notified = threading.Event()
    watcher.get_watcher(other).add_listener(listen)
    other.settings = {"user": "new"}
    other.save()
    html = admin.get("/clusters/abroad/queues/").content.decode()
    assert "new-queue" in html
    assert "old-queue" not in html
    assert notified.wait(WAIT_TIMEOUT_S)  # live pages follow the new settings too


def test_connection_test_of_a_saved_cluster(admin: Client, fake: FakeCluster) -> None:
    test_url = url("settings-cluster-test", "local")
    assert "3 of 3 nodes running" in admin.post(test_url, follow=True).content.decode()
    fake.unavailable_reason = "gone"
    name = Cluster.objects.get(slug="local").name
    assert f"Cannot connect to {name}: gone" in admin.post(test_url, follow=True).content.decode()


def test_admin_revokes_another_users_token(admin: Client, create_user: Callable[[str], User]) -> None:
    token, _ = ApiToken.issue(create_user("viewer"), "deploy", "read", timezone.now() + timedelta(days=1))
    assert "deploy" in admin.get(url("settings-tokens")).content.decode()
    admin.post(url("settings-token-revoke", token.pk))
    token.refresh_from_db()
    assert token.state == "revoked"


def test_profile_lists_and_ends_the_users_sessions(row: Cluster, create_user: Callable[[str], User]) -> None:
    user = create_user("viewer")
    other = create_user("operator")
    current = Client()
    phone = Client(headers={"User-Agent": "A telephone"})
    other_client = Client()
    for client, account in ((current, user), (phone, user), (other_client, other)):
        client.post(reverse("login"), {"username": account.username, "password": "a long password"})
    html = current.get(reverse("profile")).content.decode()
    # one button for the other session and one for all other sessions
    assert html.count('name="end"') == 2
    assert "A telephone" in html
    assert all(str(client.session.session_key) not in html for client in (current, phone, other_client))
    session_id = html.partition("A telephone")[2].partition('name="end" value="')[2].partition('"')[0]
    current.post(reverse("profile"), {"end": session_id})
    assert phone.get(reverse("profile")).status_code == 302
    assert current.get(reverse("profile")).status_code == 200
    assert other_client.get(reverse("profile")).status_code == 200


def test_sign_out_all_other_sessions(row: Cluster, create_user: Callable[[str], User]) -> None:
    user = create_user("viewer")
    current = Client()
    other = Client()
    for client in (current, other):
        client.post(reverse("login"), {"username": user.username, "password": "a long password"})
    current.post(reverse("profile"), {"end": "others"})
    assert other.get(reverse("profile")).status_code == 302
    assert current.get(reverse("profile")).status_code == 200
