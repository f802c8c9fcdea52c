"""Decodes, formats, edits and masks untrusted message bodies."""
