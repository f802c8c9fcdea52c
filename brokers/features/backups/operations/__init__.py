"""Operations for backups, archives and restores."""
