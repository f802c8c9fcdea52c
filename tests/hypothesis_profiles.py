"""The two Hypothesis profiles.

The default profile tries the same examples in every run. ``--seed N`` tries twice as many, and different ones for
each seed. Add an example that it finds to the test with ``@example``.
"""

from __future__ import annotations

from typing import Final

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers
from hypothesis.internal.constants_ast import Constants

DETERMINISTIC: Final = "deterministic"
FUZZ: Final = "fuzz"
FUZZ_EXAMPLES: Final = 100

settings.register_profile(
    FUZZ,
    max_examples=FUZZ_EXAMPLES,
    derandomize=False,
    database=None,
    print_blob=True,
    # The duration of an example depends more on the load of the machine than on the code under test.
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile(
    DETERMINISTIC, settings.get_profile(FUZZ), max_examples=FUZZ_EXAMPLES // 2, derandomize=True
)
settings.load_profile(DETERMINISTIC)


def scale_examples(fuzz_count: int) -> int:
    """Return ``max_examples`` in the current profile for a test that tries ``fuzz_count`` when fuzzing."""
    return fuzz_count * settings().max_examples // FUZZ_EXAMPLES


def ignore_module_literals(config: pytest.Config) -> None:
    """Make the examples independent of the selection of tests.

    Hypothesis also draws the literals of all imported modules, and has no setting against that. A failure in a
    whole run would then disappear when its file runs alone, or after a change to an unrelated module.
    """
    patch = pytest.MonkeyPatch()
    patch.setattr(providers, "_get_local_constants", Constants)
    config.add_cleanup(patch.undo)
