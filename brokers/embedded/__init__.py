"""The embedded broker and its processes. None of them depends on the console's features or models."""
