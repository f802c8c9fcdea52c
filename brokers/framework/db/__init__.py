"""Model fields, leases and queries for the console's database. This package imports no model."""
