"""The base class of the operations on a pair of sites."""

from __future__ import annotations

from typing import ClassVar

from brokers.adapters.control.standby import OtherSite, SiteStatus
from brokers.domain.types import Capability
from brokers.framework.operations.base import ADMINISTERS_CLUSTER, OperationType, PreconditionFailed
from brokers.framework.operations.parameters import Parameters
from brokers.framework.operations.results import Result
from brokers.text.translatable import gettext as _


class SiteOperation[P: Parameters, R: Result](OperationType[P, R]):
    """An operation on a pair of sites. It controls which site has the messages and credentials, and serves them."""

    access = ADMINISTERS_CLUSTER
    required_capability: ClassVar[Capability | None] = "standby"
    verify_timeout_s = 30.0


def require_other_site(status: SiteStatus) -> OtherSite:
    if status.other_site is None:
        raise PreconditionFailed(_("This cluster has no standby. Invite one first."))
    return status.other_site


def require_primary(status: SiteStatus) -> None:
    if status.role != "primary":
        raise PreconditionFailed(_("This site is not the primary. Run this operation on the primary site."))
