"""Security tests: a crafted link cannot aim a page's requests at another view."""

from __future__ import annotations

import re
from html import unescape
from urllib.parse import quote, unquote

import pytest
from django.test import Client
from django.urls import reverse

from brokers.framework.ui.base import resolve_live_page
from brokers.models import Cluster
from mqconsole.accounts.models import User
from mqconsole.paths import SOURCE_ROOT
from tests.console.fakes.cluster import FakeCluster, queue

NAMES = ["..\\..\\logout\\?", "%6Frders", "orders?x", "orders#x", ".\t."]


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("action", ["publish", "delete"])
def test_a_dialog_posts_to_its_own_path(operator: Client, fake: FakeCluster, name: str, action: str) -> None:
    fake.put(queue(name))
    path = f"/clusters/local/queues/~2F/{name}/{action}/"
    html = operator.get(quote(path), headers={"HX-Request": "true"}).content.decode()
    (target,) = {unescape(url) for url in re.findall(r'(?:hx-post|action)="([^"]*)"', html)}
    assert re.fullmatch(r"[\w/.~%-]+", target), "a browser would interpret some characters"
    assert unquote(target) == path


@pytest.mark.parametrize("name", NAMES)
def test_a_live_page_subscribes_to_its_own_queue(
    operator: Client, fake: FakeCluster, row: Cluster, name: str
) -> None:
    fake.put(queue(name))
    page = operator.get(reverse("queue", args=("local", "/", name))).context["page"]
    assert resolve_live_page(page.url, User.objects.get()).names["name"] == name


@pytest.mark.parametrize("names", ["..%2F..", "~2F/%2E%2E", "%2e/hello"])
def test_a_path_with_a_dot_segment_is_rejected(operator: Client, fake: FakeCluster, names: str) -> None:
    assert operator.get(f"/clusters/local/queues/{names}/publish/").status_code == 400


def test_only_an_operation_accepts_a_preview(operator: Client, fake: FakeCluster) -> None:
    path = reverse("queue", args=("local", "/", "hello")) + "publish/"
    assert re.search(r'<div id="plan"[^>]* hx-trigger="load', operator.get(path).content.decode())
    preview = {"HX-Request": "true", "HX-Trigger": "plan"}
    assert operator.post("/logout/", {"dry_run": "1"}, headers=preview).status_code == 400
    assert operator.post(path, {"dry_run": "1"}, headers=preview).status_code == 200


def test_no_template_uses_the_decoded_path() -> None:
    for template in SOURCE_ROOT.glob("templates/**/*.html"):
        assert not re.search(r"request\.path(?!\|urlencode)", template.read_text(encoding="utf-8")), template
