"""The console's fixtures that these simulations use."""

from tests.console.conftest import fake, row

__all__ = ["fake", "row"]
