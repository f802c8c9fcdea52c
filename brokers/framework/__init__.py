"""The mechanisms on which the features are built: operations, live pages and base views."""
