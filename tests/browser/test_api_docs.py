"""The interactive API documentation in a browser."""

from __future__ import annotations

import pytest
from playwright.sync_api import Page, expect

from tests.browser.conftest import Console, sign_in

pytestmark = pytest.mark.slow


def test_api_documentation_lists_and_expands_endpoints(console: Console, page: Page) -> None:
    sign_in(page, console, "operator")
    page.goto(console.url.rstrip("/") + "/api/docs/")
    endpoint = page.locator(".opblock").filter(has_text="/queues").first
    endpoint.locator(".opblock-summary-control").click()
    expect(endpoint.get_by_role("heading", name="Responses")).to_be_visible()
