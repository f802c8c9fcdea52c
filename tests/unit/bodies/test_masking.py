"""Masking of text, JSON and header tables."""

from __future__ import annotations

import base64
import gzip
import json
import time

import pytest

from brokers.text.bodies.masking import MASK, Mask, parse_path

CARD = "4929173355867701"
RULES = Mask(
    frozenset({"pattern:card", "pattern:email", "pattern:token", "path:$.user[*].tax_id", "header:X-Api-*"})
)
SENSITIVE_BODIES = [
    f'{{"a": "{CARD}", "b": [{CARD}, {CARD}.0, 4.{CARD[1:]}E15], "{CARD}": 1}}',
    "paid 12 4929 1733 5586 7701 1230 and 4929-1733-5586-7701, thanks",
    '{"a": "' + "".join(f"\\u{ord(digit):04x}" for digit in CARD) + '"}',
    '{"user": [{"x": {}, "y": {"z": 1}, "taxId": {"a": ["canary", "}"], "b": "canary"}, "tax_id": 1733}]}',
    '\ufeff[[], {"User": {"tax\\u005fid": "one canary two"}, "user.tax_id": "canary"}]',
    json.dumps({"inner": json.dumps({"user": {"tax_id": "a canary b"}})}),
    '{"a": 1}\n{"user": {"tax_id": "a canary b"}}',
    "{'user': {'tax_id': 'a canary b'}}",
    '<user><ns:tax-id type="a">canary</ns:tax-id></user>',
    "to=canary%40example.com&b=canary%#example.com canary'o@example.com",
    "Bearer canary123456 eyJcanary00.canary.canary",
    "-----BEGIN RSA PRIVATE KEY-----\ncanary\n",
    "('4929173355...',)",
    "4929 - 1733 - 5586 - 7701, 4929  1733  5586  7701",
    f"pay.0.{CARD}, {CARD}d25121010000000f",
]


@pytest.mark.parametrize("body", SENSITIVE_BODIES)
def test_no_prefix_of_a_body_reveals_a_part_of_a_value(body: str) -> None:
    for length in range(len(body) + 1):
        masked = RULES.apply_to_body(body[:length], is_truncated=length < len(body))
        assert not any(part in masked for part in ("929", "1733", "can", "\\u003")), body[:length]


def test_other_values_keep_their_notation() -> None:
    body = '{"at": 1798511503004,\n "p":1.90,"p":"\\u00e9 5%", "tax_id": 4929173355867702, "user": {"tax_id": X}} '
    assert RULES.apply_to_body(body.replace("X", "[1]")) == body.replace("X", f'"{MASK}"')


@pytest.mark.parametrize("data", [CARD.encode(), b'{"tax_id": 1}', gzip.compress(CARD.encode(), mtime=0)])
def test_encoded_values_are_masked(data: bytes) -> None:
    for encoded in (base64.b64encode(data).decode(), f"0x{data.hex()}"):
        assert RULES.apply_to_text(f"a {encoded} b") == f"a {MASK} b"


def test_nested_headers_are_masked() -> None:
    binary = {"$bytes": base64.b64encode(b"\xff a@b.de").decode()}
    headers = {"a": [{"x-api-key": 1, "n": int(CARD)}, binary, 7, None], "user": {"$table": {"tax_id": "x"}}}
    assert RULES.apply_to_value(headers) == {
        "a": [{"x-api-key": MASK, "n": MASK}, MASK, 7, None],
        "user": {"$table": {"tax_id": MASK}},
    }


@pytest.mark.parametrize("path", ["a.b", "$.a.b", "$..a[0].b", "$.x.*.a.b.*", "$[1].a.b[*]"])
def test_path_notations(path: str) -> None:
    assert parse_path(path) == ".a.b"


@pytest.mark.parametrize("path", ["$", "$[0]", "a.", "a*", "a, b", "$['a']", "$.a[?(@.b)]"])
def test_a_path_that_would_match_nothing_is_rejected(path: str) -> None:
    with pytest.raises(ValueError, match="not a path"):
        parse_path(path)


@pytest.mark.slow
@pytest.mark.parametrize(
    "unit", ["a", "4", "4112 ", "a@", "a.", "a'", "\\", " ", "[", '"', "eyJ", "taxid ", "%4"]
)
def test_masking_takes_linear_time(unit: str) -> None:
    def cpu_time(count: int) -> float:
        started_at = time.thread_time()
        RULES.apply_to_body(unit * count + "%", is_truncated=True)
        return time.thread_time() - started_at

    assert min(cpu_time(16_000) for _ in range(3)) < 100 * cpu_time(1000)  # 16 if linear, 256 if quadratic


@pytest.mark.parametrize(
    "body",
    [
        "13b881dc-7631-4179-8307-168064e92f76",
        "00-ff4d9841b69f2010449134466c427314-01",
        "a77c8cd80c45ef9825845770784fd06d",
        "[0.9594177428778392, 4.929173355867701e-05]",
        "20240126-111945",
        "Basic subscription",
    ],
)
def test_ordinary_values_are_not_masked(body: str) -> None:
    assert RULES.apply_to_body(body) == body


def test_deeply_nested_json_is_still_masked_as_json() -> None:
    body = '{"padding":' + "[" * 1500 + "]" * 1500 + ',"card":4.111111111111111E15}'
    assert "4.1111" not in Mask(frozenset({"pattern:card"})).apply_to_body(body)
