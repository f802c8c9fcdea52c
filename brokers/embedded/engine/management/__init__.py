"""The node's handlers for the control API, and the statistics that they report."""
