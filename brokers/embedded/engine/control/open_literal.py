"""The type of a value in a result that a newer release may extend, such as a state.

See docs/internals/formats.md.
"""

from typing import TYPE_CHECKING, Annotated

if TYPE_CHECKING:
    from typing import Literal as OpenLiteral
else:

    class OpenLiteral:
        """A ``Literal`` for the type checker, and any string when it is decoded."""

        def __class_getitem__(cls, values):
            return Annotated[str, *values]


__all__ = ["OpenLiteral"]
