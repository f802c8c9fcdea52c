"""Views for backups, archives and restores."""
