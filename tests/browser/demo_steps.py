"""Browser steps of the demo's tests."""

from __future__ import annotations

from playwright.sync_api import Page, expect

from tests.cluster.stack import ADMIN, Stack


def open_overview(page: Page, stack: Stack) -> None:
    """Sign in as the administrator, and wait for the overview of the running demo."""
    page.goto(stack.url)
    page.locator("[name=username]").fill(ADMIN[0])
    page.locator("[name=password]").fill(ADMIN[1])
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="Demo shop")).to_be_visible()


def confirm(page: Page, button: str) -> None:
    """Type the confirmation name, enter a reason and submit the open form."""
    form = page.locator("form.operation-form")
    expect(form.locator(".plan li").first).to_be_visible()
    typed = form.locator("[name=typed]")
    typed.fill(typed.get_attribute("data-confirm-text") or "")
    form.locator("[name=reason]").fill("Trying the demo")
    form.get_by_role("button", name=button).click()
