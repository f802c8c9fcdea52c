"""Exchanges, bindings, policies, delayed messages and shovels."""
