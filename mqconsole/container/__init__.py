"""The entry point of the container image (docs/getting-started/containers.md). It does not import Django."""
