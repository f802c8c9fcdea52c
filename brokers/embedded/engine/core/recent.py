"""A bounded dictionary for keys that nothing deletes, such as those of warnings that are logged only once."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

MAX_RECENT_KEYS: Final = 1024


class RecentDict[Key, Value](OrderedDict[Key, Value]):
    """Retains the ``MAX_RECENT_KEYS`` keys that were set last."""

    def __setitem__(self, key: Key, value: Value) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > MAX_RECENT_KEYS:
            self.popitem(last=False)
