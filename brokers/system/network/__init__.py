"""Helpers for network clients and servers: safe outgoing connections, fair limits and followed streams."""
