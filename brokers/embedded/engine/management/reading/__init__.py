"""Reads stored messages in bulk, outside the node's event loop. See docs/design/messages.md#search.

``scanner`` runs on the event loop, and turns a selection into short ``jobs``. ``process`` runs them.
``id_indexer`` builds the identifier index from ``id_keys``, and ``id_lookup`` lets the scanner skip with it.
"""
