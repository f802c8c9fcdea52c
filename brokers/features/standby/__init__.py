"""A standby site: pairing two clusters, switching over, and promoting. See docs/guides/standby.md."""
