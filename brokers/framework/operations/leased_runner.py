"""The ``Runner`` of a background operation, which keeps its state in the operation's leased row."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Final

import msgspec
from django.db import DatabaseError
from django.utils import timezone

from brokers.domain.runners import InFlight, Runner, Superseded
from brokers.framework.db import leases
from brokers.framework.operations import identity
from brokers.models import Operation
from brokers.system import clock

LEASE_DURATION: Final = timedelta(seconds=20)
"""A process that has not renewed its lease for this long is presumed dead."""


class LeasedRunner(Runner):
    """Writes to the row of an operation while this process holds its lease."""

    def __init__(self, operation: Operation) -> None:
        started = round(operation.created.timestamp() * 1e6) * 1000
        super().__init__(
            f"{operation.pk}-{started}",
            started,
            InFlight.load(operation.in_flight),
            operation.possible_duplicates,
            has_unknown_predecessor=operation.attempts > 0 and operation.in_flight is None,
        )
        self._row = operation
        self._queryset = Operation.objects.filter(pk=operation.pk)
        self._confirmed_at = clock.monotonic()

    def renew_term(self) -> None:
        """Start a term that is higher than that of every earlier runner. Raises ``Superseded``."""
        # A successor takes the lease first, and then a later generation. A restored database has a later one too.
        generation = identity.check_database()
        self.check_lease()
        self.start_term(generation)

    def check_lease(self) -> None:
        checked_at = clock.monotonic()
        try:
            holds_lease = self._queryset.filter(lease=self._row.lease).exists()
        except DatabaseError:
            # An outage of the database must not prevent a rollback, and no successor can exist yet.
            if checked_at - self._confirmed_at < LEASE_DURATION.total_seconds():
                return
            raise
        if not holds_lease:
            raise Superseded

    def _save(self) -> None:
        self.write(**self.progress)

    @property
    def progress(self) -> dict[str, Any]:
        """The fields of the operation that a checkpoint saves with the cursor."""
        return {
            "in_flight": msgspec.to_builtins(self.in_flight),
            "possible_duplicates": self.possible_duplicates,
        }

    def write(self, *, release: bool = False, **changes: Any) -> None:
        """Save ``changes`` and renew or release the lease. Raises ``Superseded`` if it is no longer held."""
        written_at = clock.monotonic()
        token = self._row.lease
        changes["changed"] = timezone.now()
        holds_lease = (
            leases.release(self._queryset, token, **changes)
            if release
            else leases.renew(self._queryset, LEASE_DURATION, token, **changes)
        )
        if not holds_lease:
            raise Superseded
        self._confirmed_at = written_at
        for name, value in changes.items():
            setattr(self._row, name, value)
