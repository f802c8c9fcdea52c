"""Client connections, channels and consumers."""
