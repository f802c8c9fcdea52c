"""End-to-end test: a user adds a RabbitMQ cluster in the console, views it and operates on it."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from playwright.sync_api import expect, sync_playwright

from tests.bench.rabbitmq import RabbitCluster
from tests.browser.conftest import ARGUMENTS, CHROMIUM, TIMEOUT_MS, Console, require_chromium, sign_in
from tests.browser.traffic import declare
from tests.cluster.harness import Cluster

pytestmark = pytest.mark.slow

QUEUE = "console.orders"


def test_cluster_can_be_added_monitored_and_operated(
    rabbit: RabbitCluster, tmp_path: Path, migrated: Path
) -> None:
    """The embedded cluster is not running, which must not block access to the RabbitMQ cluster."""
    require_chromium()
    declare(rabbit.ports[0], QUEUE)
    with Cluster(tmp_path / "home") as embedded:
        shutil.copy(migrated, embedded.config.home / "console.sqlite3")
        console = Console(embedded)
        console.prepare()
        try:
            console.start()
            _operate(console, rabbit)
        finally:
            console.kill()


def _operate(console: Console, rabbit: RabbitCluster) -> None:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=ARGUMENTS)
        page = browser.new_page()
        page.set_default_timeout(TIMEOUT_MS)
        sign_in(page, console, "admin")
        page.goto(f"{console.url}/clusters/local/settings/clusters/add/")
        page.get_by_label("Name", exact=True).fill("Shop")
        page.get_by_label("Management API URLs").fill(rabbit.urls[0])
        page.locator("[name=user]").fill("guest")
        page.get_by_label("Password").fill("guest")
        page.get_by_label("AMQP URLs").fill(f"amqp://127.0.0.1:{rabbit.ports[0]}")
        page.get_by_role("button", name="Test connection").click()
        expect(page.get_by_text("Connected to Shop: RabbitMQ")).to_be_visible()
        page.get_by_role("button", name="Save").click()

        page.get_by_title("Switch to another cluster").click()
        page.get_by_role("link", name="Shop").first.click()
        page.get_by_role("link", name="Queues", exact=True).first.click()
        page.get_by_role("link", name=QUEUE).click()
        messages = page.locator(".stat", has_text="Ready").locator("dd")
        expect(messages).to_have_text("0")
        page.get_by_role("button", name="Publish…").click()
        page.get_by_label("Body").fill("hello")
        page.get_by_role("button", name="Publish", exact=True).click()
        expect(messages).to_have_text("1")  # updates without a reload
        browser.close()
