"""List search matching, which is shared by pages, the API and live updates."""

from __future__ import annotations

import pytest

from brokers.text.patterns.wildcards import search_matcher


@pytest.mark.parametrize(
    ("search", "texts", "expected"),
    [
        ("", ("/", "anything"), True),
        ("shop", ("/", "webshop.orders"), True),
        ("ORDERS web", ("/", "WebShop.orders"), True),
        ("orders eu", ("eu", "orders"), True),
        ("orders us", ("eu", "orders"), False),
        ("shop.*", ("/", "shop.orders"), True),
        ("shop.*", ("/", "webshop.orders"), False),
        ("Shop.*", ("/", "SHOP.orders"), True),
        ("*.orders", ("/", "shop.orders"), True),
        ("*.orders", ("/", "shop.orders.old"), False),
        ("shop.*.dead", ("/", "shop.orders.dead"), True),
        ("shop.*.dead", ("/", "shop.dead"), False),
        ("shop.* eu", ("eu", "shop.orders"), True),
        ("a.c*", ("/", "abcd"), False),
        ("Ä*", ("/", "ärger"), True),
        ("7*", ("/", 7, None), False),
    ],
)
def test_words_match_substrings_and_stars_are_wildcards(
    search: str, texts: tuple[object, ...], expected: bool
) -> None:
    assert search_matcher(search)(texts) is expected
