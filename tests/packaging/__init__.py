"""Tests of the sdist, the wheel and the documented install commands."""
