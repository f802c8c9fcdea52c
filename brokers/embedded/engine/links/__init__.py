"""Runs shovels and federation links. A node imports only ``api`` until the first link is defined."""
