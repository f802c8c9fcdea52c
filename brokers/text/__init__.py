"""Formats numbers, names, labels and translatable strings for users."""
