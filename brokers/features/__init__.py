"""The console's features. Each package has its operations, views and URLs."""
