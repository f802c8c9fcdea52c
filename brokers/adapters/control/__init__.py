"""The features that only the control API offers. Each has one implementation, and therefore no interface."""
