"""The console's part of the continuous archive: its settings, its status, and restores from it."""
