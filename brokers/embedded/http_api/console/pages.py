"""The pages that the management port shows when it cannot reach a console."""

from __future__ import annotations

from html import escape
from typing import Final

from starlette.responses import HTMLResponse

from brokers.system.environment import env

REFRESH_INTERVAL_S: Final = 2

HEADERS: Final = {
    "cache-control": "no-store",
    "content-security-policy": "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'",
}
_PAGE: Final = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>{title}</title>
<style>body {{ max-width: 36rem; margin: 20vh auto 0; padding: 1rem; font: 1rem/1.5 system-ui, sans-serif }}</style>
<h1>{title}</h1>
<p>{explanation}</p>
<p>This port also serves RabbitMQ's management HTTP API at <code>{prefix}/api/</code>, which needs no console.</p>
</html>
"""


def no_console(status: int, path_prefix: str) -> HTMLResponse:
    explanation = (
        "No console runs on this port, or only for browsers on the same machine. Start one with "
        "<code>mqconsole run</code>. To serve a console to other machines, set <code>MQ_CONSOLE_URL</code> to "
        "its address, such as <code>http://127.0.0.1:8000</code>."
    )
    if env.MQ_CONSOLE_MODE == "off":
        explanation = (
            "<strong>The console is off, so alerts and scheduled backups do not run.</strong> Either the "
            "container's memory limit is below 384 MiB, or <code>MQ_CONSOLE_MODE</code> is set to "
            "<code>off</code>. Raise the limit or remove the setting, and restart."
        )
    page = _PAGE.format(title="mqconsole management API", explanation=explanation, prefix=path_prefix)
    return HTMLResponse(page, status, HEADERS)


def console_unavailable(
    status: int, path_prefix: str, base_url: str, host: str, *, can_reload: bool
) -> HTMLResponse:
    """Return the page for a console that does not respond. Its public URL and remote ``host`` may be empty."""
    action = "This page reloads automatically." if can_reload else "Go back and try again in a few seconds."
    explanation = f"{action} If the console does not appear within a minute, check its log."
    title = f"The console runs on {escape(host)}" if host else "The console is starting or unavailable"
    if host:
        explanation = "Check that this machine or container is running, and open its management port."
    if base_url:
        explanation += f' Its public URL is <a href="{escape(base_url)}">{escape(base_url)}</a>.'
    page = _PAGE.format(title=title, explanation=explanation, prefix=path_prefix)
    headers = HEADERS | {"retry-after": str(REFRESH_INTERVAL_S)}
    return HTMLResponse(
        page, status, headers | {"refresh": str(REFRESH_INTERVAL_S)} if can_reload else headers
    )
