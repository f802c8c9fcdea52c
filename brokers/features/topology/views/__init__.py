"""Views for exchanges, bindings and policies."""
