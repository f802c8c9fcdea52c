"""A type of ``setting_sources`` that tools can import without loading the metadata model."""

from typing import Literal

SelectionReason = Literal["only", "priority", "name", "chosen", "lower-priority", "later-name", "passed-over"]
"""Why a matching policy applies: it is the only one, has the highest priority, is first by name among equal
priorities, or was chosen arbitrarily by RabbitMQ. The last three values explain why a policy does not apply.
"""
