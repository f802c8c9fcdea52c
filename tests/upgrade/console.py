"""Fill a console's database. ``python -m tests.upgrade.console VERSION`` migrates and checks that of ``MQ_HOME``.

The check has its own process, because the test process is bound to the test database and its secret key.
"""

from __future__ import annotations

import sys
import time
from datetime import timedelta
from typing import Any, Final

import django
from django.apps import apps
from django.core.management import call_command
from django.utils import timezone

from tests.upgrade.releases import TEST_PASSWORD, Manifest, Release, assert_matches

SAMPLE_COUNT: Final = 120
PROJECT_APPS: Final = ("accounts", "audit", "brokers", "monitoring")


def fill(manifest: Manifest) -> None:
    """Create a row of every kind that a user configures, and record the given fields."""
    from monitoring.models import Rule
    from mqconsole.accounts.models import ApiToken, User

    def create(model: str, links: dict[str, Any] | None = None, **fields: Any) -> Any:
        """Record ``fields``, and the primary keys in ``links``. Other values in ``links`` are not recorded."""
        row = apps.get_model(model).objects.create(**(links or {}), **fields)
        keys = {f"{name}_id": other.pk for name, other in (links or {}).items() if hasattr(other, "pk")}
        manifest["rows"].append({"model": model, "where": {"pk": row.pk}, "fields": fields | keys})
        return row

    later = timezone.now() + timedelta(days=3650)
    local = apps.get_model("brokers.Cluster").objects.get(slug="local")
    role = create("auth.Group", name="shop operators")
    role.permissions.add(apps.get_model("auth.Permission").objects.get(codename="operate_cluster"))
    create("brokers.RoleLimit", {"role": role}, clusters="local", vhosts="log", queues="orders.*")
    user = create("accounts.User", username="ada", email="ada@example.org")
    user.set_password(TEST_PASSWORD)
    user.save()
    user.groups.add(role)
    create(
        "accounts.ProviderGrant",
        {"user": create("accounts.User", username="sso"), "checked": timezone.now()},
        tokens={"refresh_token": TEST_PASSWORD},
    )
    create("mfa.Authenticator", {"user": user}, type="totp", data={"secret": TEST_PASSWORD})
    _, key = ApiToken.issue(User.objects.get(pk=user.pk), "test data", "read", later, [local])
    manifest["account"] = {"username": "ada", "permission": "brokers.operate_cluster", "test_token": key}
    rabbitmq = {"urls": ["https://rabbit.example.org:15671"], "user": "console", "password": TEST_PASSWORD}
    create("brokers.Cluster", slug="rabbit", name="RabbitMQ", kind="rabbitmq", color="red", settings=rabbitmq)
    create("brokers.MaskingRule", kind="path", value="$.customer.iban", vhosts="shop-*")
    create("brokers.MessageSchema", {"definition": b'"string"'}, format="avro", queues="orders.*")
    create("brokers.SavedView", {"owner": user}, page="queues", name="Idle", query="no_consumers=1")
    create("brokers.Retention", kind="events", seconds=86_400)
    create("brokers.BackupSchedule", {"cluster": local}, every=60, keep_last=24, enabled=False)
    create("brokers.Event", {"cluster": local}, severity="warning", node="node1", text="node1 stopped.")

    rule = create(
        "monitoring.Rule",
        name="Backlog",
        slug="backlog",
        subject_kind="queue",
        metric="ready",
        threshold=10.0,
        labels={"team": "shop"},
    )
    Rule.objects.filter(slug="node-down").update(
        duration=77
    )  # An upgrade keeps the changes to a built-in rule.
    manifest["rows"].append(
        {"model": "monitoring.Rule", "where": {"slug": "node-down"}, "fields": {"duration": 77}}
    )
    alert = create(
        "monitoring.Alert",
        {"rule": rule, "cluster": local, "acknowledged_by": user},
        subject_kind="queue",
        subject="orders",
        state="acknowledged",
        severity="warning",
        value=12.0,
        text="orders has 12 messages.",
        note="Known",
    )
    change = create("monitoring.AlertChange", {"alert": alert}, state="firing", text=alert.text)
    create("monitoring.Silence", {"rule": rule, "ends": later}, subject="orders", reason="Test data")
    create(
        "monitoring.MaintenanceWindow", {"ends": later}, weekly=True, zone="Asia/Tokyo", reason="Test data"
    )
    for kind, settings in (
        ("email", {"to": ["ops@example.org"]}),
        ("apprise", {"url": "json://chat.example.org"}),
        ("webhook", {"url": "https://example.org/hook", "secret": TEST_PASSWORD}),
    ):
        channel = create("monitoring.Channel", name=kind, kind=kind, settings=settings)
    create("monitoring.Route", {"channel": channel}, min_severity="info", labels={"team": "shop"}, after=60)
    notification = create(
        "monitoring.Notification", {"channel": channel, "change": change, "alert": alert}, attempts=1
    )
    create("monitoring.Delivery", {"notification": notification}, ok=False, detail="HTTP 503")
    _store_metrics(manifest, local)
    for options in (model._meta for model in apps.get_models(include_auto_created=True)):
        if options.managed and not options.proxy and options.app_label in PROJECT_APPS:
            columns = [field.column for field in options.local_concrete_fields]
            manifest["tables"].append({"name": options.db_table, "columns": columns})


def _store_metrics(manifest: Manifest, cluster: Any) -> None:
    from tests.console.fakes.cluster import queue
    from tests.console.series_factories import ManualCollector

    collector = ManualCollector(cluster)
    start = int(time.time()) // 600 * 600 - 1200
    values = [n * n % 97 for n in range(SAMPLE_COUNT)]
    collector.run(start, start + SAMPLE_COUNT, lambda at: (queue("orders", ready=values[at - start]),))
    collector.stop()
    manifest["metrics"] = {"queue": "orders", "metric": "ready", "start": start, "values": values}


def check(manifest: Manifest) -> None:
    from brokers.models import Cluster, Operation
    from monitoring.timeseries import store
    from monitoring.timeseries.subject import Subject
    from mqconsole.accounts.models import ApiToken, User
    from mqconsole.audit import chain

    for expected in manifest["rows"]:
        row = apps.get_model(expected["model"]).objects.get(**expected["where"])
        assert_matches(
            {name: getattr(row, name) for name in expected["fields"]}, expected["fields"], expected["model"]
        )
    account = manifest["account"]
    user = User.objects.get(username=account["username"])
    assert user.check_password(TEST_PASSWORD)
    assert user.has_perm(account["permission"])
    token = ApiToken.objects.get(digest=ApiToken.hash_key(account["test_token"]), owner=user, revoked=None)
    local = Cluster.objects.get(slug="local")
    assert list(token.clusters.all()) == [local]
    operations = Operation.objects.order_by("pk")
    assert_matches([[row.kind, row.state] for row in operations], manifest["operations"], "operations")
    verification = chain.verify()
    assert verification.last >= len(operations)
    assert_matches(verification.problems, [], "the audit log")
    metrics = manifest["metrics"]
    start = metrics["start"]
    values = metrics["values"]
    name = metrics["metric"]
    points = store.read(local.pk, Subject("queue", metrics["queue"]), [name], start, start + len(values))
    assert_matches(list(points[name].values)[: len(values)], values, "the stored metric")


if __name__ == "__main__":
    django.setup()
    call_command("migrate", verbosity=0, skip_checks=True)
    check(Release(sys.argv[1]).read_manifest())
