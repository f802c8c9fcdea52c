"""The value types and errors that the adapters, the backup storage and the console share."""
