"""Read the contents of queues from an archive."""

from __future__ import annotations

from collections.abc import Generator

from brokers.backup_storage.archive.recovery import ArchiveReader

Contents = dict[str, list[bytes]]


def run_generator[T](work: Generator[object, None, T]) -> T:
    """Exhaust a generator and return its return value."""
    while True:
        try:
            next(work)
        except StopIteration as end:
            result: T = end.value
            return result


def recover_contents(archived: ArchiveReader, timestamp: float) -> Contents:
    """Return the contents of all queues at ``timestamp``, recovered from the archive."""
    point = archived.point_at(timestamp)
    frames = run_generator(archived.locate_frames(point, point.queues))
    by_queue: Contents = {}
    for track in point.queues:
        recovered = run_generator(archived.recover_queue(track, frames[track.group]))
        bodies = by_queue[track.name] = []
        for block in recovered.blocks():
            start = 0
            for end in block.ends:
                message = block.data[start:end]
                bodies.append(message[6 + int.from_bytes(message[:2]) + int.from_bytes(message[2:6]) :])
                start = end
        assert recovered.messages == len(bodies)
    return by_queue
