"""Counts the function calls that whole nodes make for each message. See docs/internals/testing.md."""
