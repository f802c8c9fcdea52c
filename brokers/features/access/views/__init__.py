"""Views for virtual hosts, broker users and permissions."""
