"""The operations on a pair of sites."""
