"""Retention periods for the data that the console collects."""
