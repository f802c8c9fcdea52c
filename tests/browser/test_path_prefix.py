"""The console under a path, behind nginx and the management port. No URL may leave the prefix."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from html import unescape
from pathlib import Path
from typing import Final
from urllib.parse import urljoin, urlsplit

import pytest
from django.urls import Resolver404, resolve
from playwright.sync_api import Page, expect

from brokers.embedded.supervisor.child import PROJECT_ROOT, terminate_with_parent
from tests.browser.conftest import PASSWORD, Console
from tests.browser.test_accessibility import SEEDS, VALUES, create_sample_data
from tests.browser.test_account import _plug_in_key, _reauthenticate
from tests.cluster.harness import Cluster, free_port
from tests.cluster.stack import is_listening
from tests.console.accounts.identity_provider import run_provider
from tests.prerequisites import skip_loudly
from tests.timeouts import until
from tests.url_patterns import path_of, patterns

pytestmark = pytest.mark.slow

PREFIX: Final = "/mq"
URL_ATTRIBUTE: Final = re.compile(r'\s(?:href|src|action|formaction|hx-get|hx-post|ws-connect)="([^"]*)"')
UNPREFIXED_PATH: Final = re.compile(
    r"""["'(=]/(?:clusters|static|admin|account|login|logout|live|runbooks|preferences|api/v1)\b[^"'\s]*"""
)
"""Finds paths in other attributes, in JSON and in Markdown."""


@dataclass
class Site:
    """A console and the origin of its proxy."""

    console: Console
    origin: str

    @property
    def url(self) -> str:
        return self.origin + PREFIX

    def escapes(self, url: str) -> bool:
        is_local = urlsplit(url).hostname in ("localhost", "127.0.0.1")
        return is_local and (not url.startswith(f"{self.url}/") or url.startswith(f"{self.url}{PREFIX}/"))

    def escaping_urls(self, source: str, page_url: str) -> list[str]:
        links = filter(self.escapes, links_in(source, page_url))
        return [*links, *UNPREFIXED_PATH.findall(unescape(source))]


def links_in(source: str, page_url: str) -> list[str]:
    return [urljoin(page_url, unescape(link)) for link in URL_ATTRIBUTE.findall(source)]


def nginx_config(directory: Path, port: int, upstream: int, mode: str) -> str:
    """Return a configuration with the documented location, adapted to ``mode``."""
    guide = (PROJECT_ROOT / "docs/reference/management-api.md").read_text()
    location = guide.partition("```nginx\n")[2].partition("```")[0]
    location = location.replace("15672/", f"{upstream}/" if mode in ("header", "strip") else str(upstream))
    if mode != "header":
        location = re.sub(".*proxy_set_header.*" if mode == "bare" else ".*Forwarded-Prefix.*", "", location)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = "".join(f"{kind}_temp_path {directory}/{kind};" for kind in kinds)
    return (
        f"daemon off; master_process off; pid {directory}/nginx.pid; events {{}} http {{ access_log off; {paths}"
        f"server {{ listen 127.0.0.1:{port}; location / {{ return 410; }} {location} }} }}"
    )


@contextmanager
def serve(directory: Path, migrated: Path, mode: str, **env: str) -> Iterator[Site]:
    """Run a console behind nginx, which keeps the prefix ("keep", "bare") or removes it ("header", "strip")."""
    nginx = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if nginx is None:
        skip_loudly("nginx is not installed: apt-get install nginx")
    with Cluster(directory / "home") as cluster, ExitStack() as stack:
        home = cluster.config.home
        port = free_port()
        management = cluster.config.nodes[0].management
        shutil.copy(migrated, home / "console.sqlite3")
        console = Console(cluster)
        stack.callback(console.close)
        site = Site(console, f"http://localhost:{port}")
        if mode == "strip":
            env["MQ_BASE_URL"] = site.url
        elif mode != "header":
            env["MQ_MANAGEMENT_PATH_PREFIX"] = PREFIX
        console.env.update(env, MQ_CONSOLE_URL=f"http://127.0.0.1:{console.port}")
        cluster.start()
        (directory / "nginx.conf").write_text(nginx_config(directory, port, management, mode))
        for command in (
            [sys.executable, "-m", "brokers.embedded.http_api", "--home", str(home)],
            [nginx, "-c", str(directory / "nginx.conf"), "-e", "stderr"],
        ):
            process = subprocess.Popen(
                command, cwd=PROJECT_ROOT, env=console.env, preexec_fn=terminate_with_parent()
            )
            stack.enter_context(process)
            stack.callback(process.kill)
        console.prepare()
        console.start()
        stack.callback(lambda: print(console.log.read_text()[-4000:]))
        until(lambda: is_listening(port) and is_listening(management), "both proxies are listening")
        yield site


def watch(page: Page, site: Site) -> list[str]:
    """Return a list that collects the escaping URLs of requests and live updates, and missing files."""
    problems: list[str] = []
    page.on("request", lambda request: problems.extend(filter(site.escapes, [request.url])))
    page.on("response", lambda response: problems.append(response.url) if response.status == 404 else None)
    page.on(
        "websocket",
        lambda socket: socket.on(
            "framereceived", lambda frame: problems.extend(site.escaping_urls(str(frame), page.url))
        ),
    )
    return problems


def submit_password(page: Page, name: str) -> None:
    page.get_by_label("Username").fill(name)
    page.get_by_label("Password").fill(PASSWORD)
    page.get_by_role("button", name="Sign in", exact=True).click()


@pytest.mark.parametrize("mode", ["header", "keep", "strip"])
def test_a_session_stays_under_the_prefix(page: Page, tmp_path: Path, migrated: Path, mode: str) -> None:
    with serve(tmp_path, migrated, mode) as site:
        problems = watch(page, site)
        page.context.add_cookies([{"name": "sessionid", "value": "anotherapplication", "url": site.origin}])
        page.goto(f"{site.url}/index.html")
        submit_password(page, "admin")
        page.wait_for_url(f"{site.url}/clusters/local/")

        with page.expect_websocket():
            page.goto(f"{site.url}/clusters/local/queues/")
        guest = {"Authorization": "Basic Z3Vlc3Q6Z3Vlc3Q="}
        prefix = PREFIX if mode == "keep" else ""
        api = f"http://127.0.0.1:{site.console.cluster.config.nodes[0].management}{prefix}/api"
        assert page.request.put(f"{api}/queues/%2F/orders", data={"durable": True}, headers=guest).ok
        expect(page.get_by_role("link", name="orders", exact=True)).to_be_visible()

        page.locator("[popovertarget=views]").click()
        page.get_by_label("Save current view as").fill("Mine")
        page.get_by_role("button", name="Save view").click()
        expect(page.locator(".saved-views a")).to_have_attribute("href", f"{PREFIX}/clusters/local/queues/")
        page.wait_for_load_state()  # The button does nothing until the scripts of the new page have run.
        page.get_by_role("button", name="Declare queue…").click()
        page.wait_for_url(re.compile("#open="))
        page.reload()
        expect(page.locator("#dialog [name=name]")).to_be_visible()

        page.goto(f"{site.url}/api/docs/")
        expect(page.locator(".servers select")).to_have_value(f"{PREFIX}/api/v1")
        assert page.request.get(f"{site.url}/api/v1/clusters").status == 401
        assert page.request.get(f"{site.url}/healthz").ok
        page.goto(f"{site.url}/admin")
        page.get_by_role("link", name="View site").click()
        page.get_by_role("button", name="Sign out").click()
        page.wait_for_url(f"{site.url}/login/**")
        cookies = page.context.cookies()
        assert [cookie["value"] for cookie in cookies if cookie["path"] != PREFIX] == ["anotherapplication"]
        assert problems == []


def test_single_sign_on_and_security_key(page: Page, tmp_path: Path, migrated: Path) -> None:
    with run_provider() as provider:
        env = {"MQ_OIDC_URL": provider.url, "MQ_OIDC_CLIENT": "console", "MQ_OIDC_SECRET": provider.secret}
        with serve(
            tmp_path, migrated, "header", MQ_OIDC_SCOPES="groups", MQ_OIDC_ROLES="ops=operator", **env
        ) as site:
            provider.register(f"{site.url}/login/oidc/sso/login/callback/")
            provider.sign_in("ada", "ops")
            page.goto(f"{site.url}/clusters/local/nodes/")
            page.locator("a[href*='/oidc/']").click()
            page.wait_for_url(f"{site.url}/clusters/local/nodes/")

            problems = watch(page, site)
            page.context.clear_cookies()
            _plug_in_key(page)
            page.goto(f"{site.url}/account/second-factor/webauthn/add/")
            submit_password(page, "viewer")
            _reauthenticate(page)
            page.locator("[name=name]").fill("Laptop")
            page.locator("#key-add").click()
            page.wait_for_url("**/recovery-codes/")
            page.context.clear_cookies()
            page.goto(f"{site.url}/")
            submit_password(page, "viewer")
            page.locator("#key-use").click()
            page.wait_for_url(f"{site.url}/clusters/local/")
            assert problems == []


def test_sign_in_without_proxy_headers_or_prefix(page: Page, tmp_path: Path, migrated: Path) -> None:
    with serve(tmp_path, migrated, "bare") as site:
        for url in (site.url, f"{site.console.url}/login/"):
            page.context.clear_cookies()
            page.goto(url)
            submit_password(page, "viewer")
            page.wait_for_url(f"**{PREFIX}/clusters/local/")


def test_no_page_has_a_url_outside_the_prefix(page: Page, tmp_path: Path, migrated: Path) -> None:
    with serve(tmp_path, migrated, "header") as site:
        create_sample_data(site.console)
        session = site.console.session("admin")
        page.context.add_cookies([{"name": "sessionid", "value": session, "url": site.origin}])
        linked = [*SEEDS, "/admin/"]
        generated = [path_of(pattern, names, VALUES) for pattern, names in patterns()]
        problems = watch(page, site)
        visited = set()
        live_pages = []
        while linked or generated:
            path = (linked or generated).pop(0)
            try:
                name = resolve(urlsplit(path).path).view_name
            except Resolver404:
                name = urlsplit(path).path
            if name in visited or name == "rest-api-docs":  # Its paths are relative to the server's URL.
                continue
            visited.add(name)
            page.request.get(site.console.url + path, max_redirects=0)  # fills caches with unprefixed URLs
            response = page.request.get(site.url + path, max_redirects=0)
            assert response.status < (400 if path.startswith("/static/") else 500), path
            source = (
                response.body().decode(errors="replace") + f' href="{response.headers.get("location", "")}"'
            )
            problems += [f"{path}: {url}" for url in site.escaping_urls(source, response.url)]
            if "text/html" in response.headers.get("content-type", ""):
                links = links_in(source, response.url)
                linked += [link.removeprefix(site.url) for link in links if link.startswith(f"{site.url}/")]
                if response.ok and "ws-connect=" in source:
                    live_pages.append(response.url)
        print(f"{len(visited)} URLs, {len(live_pages)} live pages")
        assert len(live_pages) > 30
        page.add_init_script("addEventListener('htmx:wsAfterMessage', () => console.log('updated'))")
        for url in live_pages:
            with page.expect_console_message(lambda message: message.text == "updated"):
                page.goto(url)
            problems += site.escaping_urls(page.content(), url)
        assert problems == []
