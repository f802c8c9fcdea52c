"""Follow the README and the demo's steps as a new user does: ``make demo``, then a browser."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest
from playwright.sync_api import Page, expect

from brokers.embedded.supervisor.child import PROJECT_ROOT
from brokers.embedded.supervisor.home import HomeLock
from brokers.features.demo import shop
from brokers.framework.ui.client_snippets import publish_snippets
from tests.browser.clicks import at_most_clicks
from tests.browser.demo_steps import confirm, open_overview
from tests.cluster.stack import Stack
from tests.timeouts import WAIT_TIMEOUT_S, until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    with closing(Stack(tmp_path_factory.mktemp("demo") / "home", ("make", "demo"))) as stack:
        yield stack
        # make does not forward SIGINT. A terminal sends it to the whole process group.
        supervisor = HomeLock.holder(stack.home)
        assert supervisor is not None
        os.kill(supervisor.pid, signal.SIGINT)
        assert stack.run.process.wait(WAIT_TIMEOUT_S) == 0


def run_demo_command(stack: Stack, *arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "mqconsole", "demo", *arguments],
        cwd=PROJECT_ROOT,
        env={**os.environ, "MQ_HOME": str(stack.home)},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_S,
    )


@pytest.fixture(scope="module")
def demo(stack: Stack) -> None:
    """The command succeeds while the demo is running."""
    result = run_demo_command(stack)
    assert result.returncode == 0, result.stderr


@pytest.fixture
def overview(stack: Stack, demo: None, page: Page) -> Page:
    """The overview page of a running demo, signed in as the administrator."""
    open_overview(page, stack)
    return page


def vhost_names(stack: Stack) -> list[str]:
    return [vhost["name"] for vhost in stack.cluster.control.call("list_vhosts")]


def test_the_first_screen_shows_the_cluster_and_leads_to_the_tour(overview: Page) -> None:
    page = overview
    page.set_viewport_size({"width": 1280, "height": 800})
    tour = page.get_by_role("link", name="Take the tour")
    for element in (tour, page.locator("#totals"), page.locator("#health-summary")):
        expect(element).to_be_in_viewport(ratio=1)
    expect(page.get_by_role("columnheader", name="Replicas")).to_be_in_viewport()
    expect(page.locator("#totals dt")).to_have_text(["Queues", "Replicas", "Lag", "Dead letters"])
    tour.click()
    expect(page.locator(".demo-steps")).to_be_in_viewport(ratio=1)


def open_task(page: Page, step: str, name: str) -> None:
    page.get_by_role("link", name=step).click()
    page.get_by_role("link", name=name).last.click()
    expect(page.get_by_role("heading", name=name)).to_be_visible()


def test_a_workflow_has_a_failed_branch(overview: Page) -> None:
    page = overview
    open_task(page, "Show failed", "shop.sum_sales")
    expect(page.locator("#task-exception")).to_contain_text("no exchange rate")
    states = ["succeeded", "succeeded", "failed", "succeeded", "not sent", "not sent"]
    expect(page.locator(".flow-step")).to_contain_text(states)


@pytest.mark.parametrize(
    ("step", "name"), [("Show failed", "shop.render_receipt"), ("Show lost", "shop.export_catalog")]
)
def test_a_celery_task_succeeds_when_it_is_retried(overview: Page, step: str, name: str) -> None:
    page = overview
    open_task(page, step, name)
    url = page.url
    page.get_by_role("button", name="Retry…", exact=True).click()
    with page.expect_navigation():
        page.get_by_role("button", name="Retry tasks", exact=True).click()

    def has_new_attempt() -> bool:
        page.goto(url)
        return page.locator(".attempt").last.locator(".status.bad").count() == 0

    until(has_new_attempt, "the task is sent again")
    expect(page.locator(".task-summary")).to_contain_text("succeeded")


def test_the_first_five_suggested_steps(stack: Stack, overview: Page) -> None:
    page = overview
    steps = overview.locator(".demo-steps > li")
    assert "follow the eight steps" in stack.run.output_path.read_text()

    page.get_by_role("link", name="Show consumers").click()
    expect(page.get_by_role("row", name="payments-worker-2")).to_contain_text("stuck")
    expect(page.get_by_role("row", name="payments-worker-1")).to_contain_text("active")

    page.goto(stack.url)
    page.get_by_role("link", name="Search messages").click()
    expect(page.get_by_role("row", name="order.created")).to_contain_text("order-service")

    def is_dead_lettered() -> bool:
        page.reload()
        expect(page.get_by_text("Searching…")).to_have_count(0)
        return page.get_by_role("row", name="dead-lettered").count() == 1

    stack.cluster.wait_for(is_dead_lettered, "the featured order's email is dead-lettered")
    attempts = page.get_by_role("row", name="mailer")
    expect(attempts).to_have_count(3)
    expect(attempts.filter(has_text="rejected")).to_have_count(1)

    page.goto(stack.url)
    page.get_by_role("link", name="Show dead letters").click()
    groups = page.locator("#dead-letter-groups tbody tr")
    expect(groups).to_have_count(3)
    groups.filter(has_text="TimeoutError").get_by_text("View messages").click()
    page.get_by_role("button", name="Redrive…").click()
    expect(page.locator("#plan")).to_contain_text("messages in")
    expect(page.locator("#plan")).to_contain_text("did not respond within 30 s")
    page.get_by_role("button", name="Redrive", exact=True).click()
    page.wait_for_url("**/operations/*/")
    page.goto(stack.url)
    expect(steps.nth(2).locator(".demo-result")).to_be_visible()
    (redrive,) = stack.rows("select id from brokers_operation where kind = 'redrive'")
    result = stack.operation(redrive["id"])["result"]
    assert result["done"] > 0
    assert not result["dead_lettered_again"]

    pids = {name: stack.pid(name) for name in stack.cluster.names}
    page.get_by_role("link", name="Run drill…").click()
    confirm(page, "Start drill")
    page.wait_for_url("**/operations/*/")
    page.goto(stack.url)
    expect(steps.nth(4).locator(".demo-result")).to_contain_text(re.compile(r"Unavailable for .*; 0 of "))
    assert sum(stack.pid(name) != pid for name, pid in pids.items()) == 1

    page.get_by_role("button", name="Delete queue…").click()
    confirm(page, "Delete")
    expect(page.get_by_role("dialog")).to_be_hidden()
    page.goto(stack.url)
    page.get_by_role("link", name="Restore queue…").click()
    confirm(page, "Restore")
    page.wait_for_url("**/operations/*/")
    page.goto(stack.url)
    expect(steps.nth(5).locator(".demo-result")).to_contain_text(f"{len(shop.SEEDED_ORDERS)} messages")
    stack.cluster.wait_for(
        lambda: stack.cluster.queue(shop.INVOICES, shop.VHOST)["messages"] == len(shop.SEEDED_ORDERS),
        "the invoices are restored",
    )


def test_bad_deployment_opens_the_breaker_and_recovers(stack: Stack, overview: Page) -> None:
    page = overview
    with at_most_clicks(page, 2):
        page.get_by_role("button", name="Deploy bad release…").click()
        page.get_by_role("button", name="Deploy bad release", exact=True).click()
        expect(page.locator("#delivery-restrictions")).to_contain_text("The circuit breaker opened")
    expect(page.locator("#alerts-here")).to_contain_text("is open because its consumers reject messages")
    expect(page.locator("#queue-state")).to_contain_text("breaker closed")
    expect(page.locator("#queue-messages")).to_have_text("0")
    # Without the breaker, the warehouse would have rejected about four messages per second.
    assert (
        0 < stack.cluster.queue(shop.DEAD_SHIPMENTS, shop.VHOST)["messages"] < 2 * shop.BAD_RELEASE_DURATION_S
    )


def test_traffic_resumes_after_the_collector_is_killed(stack: Stack, demo: None) -> None:
    stack.kill("services")
    backlog = stack.cluster.queue(shop.PAYMENTS, shop.VHOST)["messages"]
    stack.cluster.wait_for(
        lambda: stack.cluster.queue(shop.PAYMENTS, shop.VHOST)["messages"] > backlog + 20, "payments grows"
    )


def test_stop_removes_everything_and_the_button_starts_it_again(stack: Stack, overview: Page) -> None:
    page = overview
    page.get_by_role("button", name="Stop demo…").click()
    typed = page.locator("[name=typed]")
    typed.fill(typed.get_attribute("data-confirm-text") or "")
    page.get_by_label("Reason").fill("finished")
    page.get_by_role("button", name="Stop demo", exact=True).click()
    expect(page.get_by_role("heading", name="Try the demo")).to_be_visible()
    assert vhost_names(stack) == ["/"]
    assert not list((stack.home / "backups").iterdir())
    assert not stack.rows("select * from brokers_backup")

    page.get_by_role("button", name="Start demo…").click()
    page.get_by_role("button", name="Start demo", exact=True).click()
    expect(page.locator(".demo-steps > li")).to_have_count(8)
    assert run_demo_command(stack, "stop").returncode == 0
    assert vhost_names(stack) == ["/"]


def test_readme_example_and_first_screen_snippet_work_together(stack: Stack) -> None:
    (example,) = re.findall(r"```python\n(.*?)```", (PROJECT_ROOT / "README.md").read_text(), re.DOTALL)
    assert "localhost:5672" in example
    snippet = publish_snippets(f"127.0.0.1:{stack.ports[0]}")[0].code
    for code in (example.replace(":5672", f":{stack.ports[0]}"), snippet):
        subprocess.run([sys.executable, "-c", code], check=True, timeout=WAIT_TIMEOUT_S)
    stack.cluster.wait_for(lambda: stack.cluster.queue("hello")["messages"] == 2, "both messages arrive")
    stack.cluster.control.call("delete_queue", {"vhost": "/", "name": "hello"})
