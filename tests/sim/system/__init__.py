"""Deterministic simulation of complete nodes in one process, with simulated time, network and disks.

Seeded runs test the guarantees in ``docs/reference/guarantees.md``. A virtual minute takes a few seconds.
"""
