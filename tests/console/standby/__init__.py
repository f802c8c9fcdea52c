"""Tests of the operator's interface to a standby site."""
