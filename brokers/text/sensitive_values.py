"""The forms of sensitive values that both the masking rules and the prefilter of a masked search rely on."""

from __future__ import annotations

from typing import Final

KEY_PREFIX: Final = r"eyJ|[sr]k_(?:live|test)_|sk-|gh[pousr]_|github_pat_|glpat-|xox[a-z]-|AKIA|AIza"
"""The beginning of a JWT or of an API key."""
TOKEN_MARKER: Final = rf"(?i:bearer) |Basic |{KEY_PREFIX}|PRIVATE KEY"
"""A pattern that matches in every masked token. Python and Hyperscan must both accept it."""
MIN_ENCODED_CHARS: Final = 12
"""Shorter text is not decoded as base64 or hex."""
