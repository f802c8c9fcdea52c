"""``make release-check``: every deterministic check, with one verdict. See docs/internals/testing.md."""
