"""Decodes, matches and formats text: message bodies, users' patterns, numbers, names and translatable strings."""
