"""The time zone in which pages show times."""

from urllib.parse import quote

import pytest
from django.test import Client

from brokers.framework.live.locale import time_zone_from_cookies
from brokers.models import Cluster


@pytest.mark.parametrize(
    ("cookie", "zone"),
    [
        ("Europe/Berlin", "Europe/Berlin"),
        ("Europe%2FBerlin", "Europe/Berlin"),  # URL-encoded, as the browser script writes it
        ("UTC", "UTC"),
        ("Mars/Olympus", "UTC"),
        ("../../etc/passwd", "UTC"),
        ("", "UTC"),
    ],
)
def test_zone_is_read_from_the_cookie(cookie: str, zone: str) -> None:
    assert time_zone_from_cookies({"zone": cookie}) == zone


@pytest.mark.parametrize(
    ("typed", "zone"),
    [("Asia/Shanghai", "Asia/Shanghai"), (" america/new york ", "America/New_York"), ("utc", "UTC")],
)
def test_any_zone_can_be_chosen(viewer: Client, row: Cluster, typed: str, zone: str) -> None:
    viewer.post("/preferences/", {"zone": typed, "next": "/account/"})
    # The page's script would read surrounding quotes as part of the value.
    cookie = viewer.cookies["zone"].OutputString().partition(";")[0]
    assert cookie == f"zone={quote(zone, safe='')}"
    assert viewer.cookies["clock"].value == "zone"
    page = viewer.get("/account/").content.decode()
    assert f'data-zone="{zone}"' in page
    assert f'aria-pressed="true">{zone}<' in page


def test_unknown_zone_changes_nothing(viewer: Client, row: Cluster) -> None:
    response = viewer.post("/preferences/", {"zone": "Mars/Olympus", "next": "/account/"}, follow=True)
    assert "Unknown time zone Mars/Olympus" in response.content.decode()
    assert "zone" not in viewer.cookies


def test_switch_back_to_the_local_zone(viewer: Client, row: Cluster) -> None:
    viewer.post("/preferences/", {"zone": "Asia/Tokyo"})
    viewer.post("/preferences/", {"clock": "local"})
    assert viewer.cookies["clock"].value == "local"
    assert not viewer.cookies["zone"].value
