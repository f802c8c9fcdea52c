"""Describes everything that is stored or sent to another process, and checks its changes.

See docs/internals/formats.md.
"""
