"""Virtual hosts, broker users and their permissions."""
