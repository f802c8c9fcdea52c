"""Creates, verifies, restores and deletes backups. ``brokers.backup_storage`` defines the terms and the files."""
