"""Signing in with a security key (Chromium's virtual authenticator), and after a session has expired."""

from __future__ import annotations

from playwright.sync_api import Page, Request, Route, expect

from tests.browser.conftest import PASSWORD, Console, sign_in


def _plug_in_key(page: Page) -> None:
    devtools = page.context.new_cdp_session(page)
    devtools.send("WebAuthn.enable")
    options = {
        "protocol": "ctap2",
        "transport": "internal",
        "hasResidentKey": True,
        "hasUserVerification": True,
        "isUserVerified": True,
        "automaticPresenceSimulation": True,
    }
    devtools.send("WebAuthn.addVirtualAuthenticator", {"options": options})


def _reauthenticate(page: Page) -> None:
    page.locator("[name=reauthentication_password]").fill(PASSWORD)
    page.keyboard.press("Enter")


def test_sign_in_with_password_and_security_key(console: Console, page: Page) -> None:
    _plug_in_key(page)
    sign_in(page, console, "viewer")
    keys = console.url + "/account/second-factor/webauthn/"
    page.goto(keys + "add/")
    _reauthenticate(page)
    page.locator("[name=name]").fill("Laptop")
    page.locator("#key-add").click()
    page.wait_for_url("**/recovery-codes/")
    page.goto(keys)
    expect(page.locator("main")).to_contain_text("Laptop")

    page.context.clear_cookies()
    page.goto(f"{console.url}/login/")
    page.get_by_label("Username").fill("viewer")
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Sign in").click()
    page.locator("#key-use").click()
    page.wait_for_url(f"{console.url}/clusters/local/")

    # Remove the key, because other tests sign in as this user with a password only.
    page.goto(keys)
    page.get_by_role("link", name="Remove").click()
    _reauthenticate(page)
    page.get_by_role("button", name="Remove").click()
    expect(page.locator("main")).to_contain_text("You have no security key")


def _is_plan(request: Request) -> bool:
    return 'name="dry_run"' in (request.post_data or "")


def _hold_plans(route: Route) -> None:
    if not _is_plan(route.request):
        route.continue_()


def test_operation_continues_after_signing_in_again(console: Console, page: Page) -> None:
    sign_in(page, console, "operator")
    page.goto(f"{console.url}/clusters/local/queues/")
    page.get_by_role("button", name="Declare queue…").click()
    dialog = page.locator("#dialog")
    dialog.locator("[name=name]").fill("kept.while.away")
    expect(dialog.locator("#planned")).to_contain_text("Queue kept.while.away will be declared.")
    page.context.clear_cookies(name="sessionid")
    page.route("**/queues/declare/", _hold_plans)
    with page.expect_request(_is_plan):
        dialog.locator("[name=name]").fill("kept.while.away")
    dialog.get_by_role("button", name="Declare").click()
    sign_in_form = page.locator("#sign-in")
    expect(sign_in_form.locator("[name=username]")).to_have_value("operator")
    sign_in_form.locator("[name=password]").fill(PASSWORD)
    with page.expect_response(lambda response: response.status == 401):
        page.unroute_all()  # the held plan request gets a 401 while the password is being typed
    sign_in_form.get_by_role("button", name="Sign in").click()
    page.mouse.move(0, 0)  # rows do not update under the pointer
    expect(page.locator("#queue-rows")).to_contain_text("kept.while.away")
