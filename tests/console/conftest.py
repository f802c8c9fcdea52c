"""Shared fixtures for console tests: an in-memory cluster and users of each role."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from django.conf import settings as django_settings
from django.contrib.auth.models import Group
from django.test import Client
from django.urls import resolve
from django.utils import timezone, translation

from brokers import adapters
from brokers.features.backups import schedule
from brokers.framework.live import watcher
from brokers.framework.live.query_cache import query_cache
from brokers.framework.ui import base
from brokers.models import Backup, Cluster
from monitoring.websockets.hub import Hub, Subscription, View
from mqconsole.accounts.models import User
from tests.console.fakes.cluster import FakeCluster, queue
from tests.console.fakes.content import FakeContent, run_to_success
from tests.virtual_clock import VirtualClock

ROLES = ("viewer", "operator", "admin")


@pytest.fixture(autouse=True)
def _fast_password_hasher(settings: Any) -> None:
    """Use a fast hasher, because test passwords need no protection."""
    settings.PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]


@pytest.fixture(scope="package", autouse=True)
def _cache_resolved_links() -> Iterator[None]:
    """Resolve each link of the sidebar once. Resolving them for every page took a sixth of its time."""
    with pytest.MonkeyPatch.context() as patched:
        resolve_in = cache(resolve)
        patched.setattr(base, "resolve", lambda path: resolve_in(path, django_settings.ROOT_URLCONF))
        yield


@pytest.fixture(autouse=True)
def _reset_locale() -> Iterator[None]:
    """Reset the thread's language and time zone, which would otherwise leak into the next test."""
    yield
    translation.deactivate()
    timezone.deactivate()


@pytest.fixture(autouse=True)
def _end_subscriptions(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Unsubscribe from all live pages. After a failed test, a hub would otherwise log errors during later ones."""
    subscribe = Hub.subscribe

    def subscribe_until_teardown(hub: Hub, *args: Any, **kwargs: Any) -> tuple[View, Subscription]:
        view, subscription = subscribe(hub, *args, **kwargs)
        cleanup.callback(hub.unsubscribe, view, subscription)
        return view, subscription

    with ExitStack() as cleanup:
        monkeypatch.setattr(Hub, "subscribe", subscribe_until_teardown)
        yield


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch, virtual_clock: VirtualClock) -> Iterator[FakeCluster]:
    """Return a fake cluster that replaces the embedded one. Operations on it run on the virtual clock."""
    cluster = FakeCluster(queue("hello"), queue("orders", leader="node2"), queue("invoices", vhost="billing"))
    monkeypatch.setitem(adapters.ADAPTER_FACTORIES, adapters.EMBEDDED, lambda options: cluster)
    watchers: dict[int, watcher.ClusterWatcher] = {}
    monkeypatch.setattr(watcher, "_watchers", watchers)
    monkeypatch.setattr(query_cache, "_entries", {})
    yield cluster
    # Each watcher has a thread and three file descriptors, and samples its state until it is stopped.
    for started in list(watchers.values()):
        started.stop()


@pytest.fixture
def row(db: None, fake: FakeCluster) -> Cluster:
    """Return the database row of the embedded cluster, which a migration creates."""
    return Cluster.objects.get(slug="local")


@pytest.fixture
def create_user(db: None) -> Callable[[str], User]:
    """Return a factory that creates a user with the given role ("" for none)."""

    def make(role: str) -> User:
        user = User.objects.create_user(f"the-{role or 'nobody'}", password="a long password")
        if role:
            user.groups.add(Group.objects.get(name=role))
        return user

    return make


@pytest.fixture
def login_as(create_user: Callable[[str], User]) -> Callable[[str], Client]:
    """Return a factory that creates a client signed in as a user with the given role."""

    def make(role: str) -> Client:
        client = Client()
        client.force_login(create_user(role))
        return client

    return make


@pytest.fixture
def operator(row: Cluster, login_as: Callable[[str], Client]) -> Client:
    """Return a client signed in as an operator."""
    return login_as("operator")


@pytest.fixture
def viewer(row: Cluster, login_as: Callable[[str], Client]) -> Client:
    """Return a client signed in as a viewer."""
    return login_as("viewer")


@pytest.fixture
def content(fake: FakeCluster, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeContent:
    """Return the queue contents of ``fake``, and store backups in a temporary directory."""
    settings.MQ_BACKUPS = str(tmp_path / "backups")
    fake_content = FakeContent(fake)
    monkeypatch.setattr(FakeCluster, "content", lambda self: fake_content)
    return fake_content


@pytest.fixture
def backup(row: Cluster, content: FakeContent) -> Backup:
    """Return a completed backup of the whole cluster."""
    return Backup.objects.get(operation=run_to_success(schedule.start(row, dispatch=False)))
