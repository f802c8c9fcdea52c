"""The broker process that writes the continuous archive. ``brokers.backup_storage.archive`` defines the files."""
