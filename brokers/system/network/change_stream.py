"""Follows a stream of cluster changes, for the console's live state and for the HTTP API's cache."""

from __future__ import annotations

import asyncio
import threading
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from concurrent.futures import Future
from contextlib import aclosing, suppress
from typing import Final

REOPEN_DELAY_S: Final = 2.0


def update_records[Key, Record](
    records: dict[Key, Record], changed: Mapping[Key, Record], removed: Iterable[Key]
) -> list[Record]:
    """Apply one change to ``records``. Return the records that it removed or replaced."""
    # Removals come first, because the same change can contain a new queue with the same name.
    previous = [records.pop(key) for key in removed if key in records]
    previous += [records[key] for key in changed if key in records]
    records.update(changed)
    return previous


class Follower[Change](ABC):
    """Applies the changes of a stream in its own thread, and reopens the stream until it is stopped."""

    def __init__(self, name: str, open_stream: Callable[[], AsyncGenerator[Change]]) -> None:
        self._name = name
        self._open_stream = open_stream
        # Unlike an asyncio task, this can be canceled from any thread, even before the event loop runs.
        self._lifetime: Future[None] = Future()

    def start(self) -> None:
        threading.Thread(target=lambda: asyncio.run(self._run()), name=self._name, daemon=True).start()

    def stop(self) -> None:
        """Close the stream. Safe to call from any thread; changes that have arrived may still be applied."""
        self._lifetime.cancel()

    @abstractmethod
    def _apply(self, change: Change) -> None:
        """Apply a change. This runs in the follower's thread, as does ``_on_lost``."""

    @abstractmethod
    def _on_lost(self, error: Exception | None) -> None:
        """Report that the stream has ended, or that it or ``_apply`` has raised ``error``."""

    async def _run(self) -> None:
        task = asyncio.create_task(self._follow())
        await asyncio.wait([task, asyncio.wrap_future(self._lifetime)], return_when=asyncio.FIRST_COMPLETED)
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task

    async def _follow(self) -> None:
        while True:
            try:
                async with aclosing(self._open_stream()) as changes:
                    async for change in changes:
                        self._apply(change)
            except Exception as error:  # If this thread died, its readers would see old data forever.
                self._on_lost(error)
            else:
                self._on_lost(None)
            await asyncio.sleep(REOPEN_DELAY_S)
