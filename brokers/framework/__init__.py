"""The mechanisms on which the features are built: operations, pages, permissions and database helpers."""
