"""Reads stored messages in bulk, outside the node's event loop. See docs/decisions/0153-message-reader.md.

``scanner`` runs on the event loop, and turns a selection into short ``jobs``. ``process`` runs them.
"""
