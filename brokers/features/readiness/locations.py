"""Detects where nodes, stores and the other site are. The functions may block on name resolution."""

from __future__ import annotations

import logging
import re
import socket
from collections.abc import Collection, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from django.conf import settings

from brokers.adapters.control.standby import OtherSite
from brokers.backup_storage import remote
from brokers.domain.types import Node
from brokers.features.readiness.facts import Place
from brokers.system.environment import env
from brokers.system.hardware import device_number, disk_name, machine_boot_id
from brokers.system.secret_url import SecretUrl
from brokers.text.translatable import gettext as _

logger = logging.getLogger(__name__)

MOUNTS: Final = Path("/proc/self/mountinfo")


class Locator:
    """Compares paths and addresses with the machines of this process and of the nodes."""

    def __init__(self, nodes: Collection[Node] = ()) -> None:
        boot_id = machine_boot_id()
        self.console = Place(str(boot_id), is_identified=bool(boot_id))
        self.nodes: dict[str, Place] = {}
        self._hosts = {node.name: node.machine for node in nodes}
        for node in nodes:
            place = Place(node.boot_id or node.machine, node.disk, is_identified=bool(node.boot_id))
            # The machine of a node that is down may have rebooted since the node's last report.
            if not (node.running and node.boot_id) and any(map(_is_local, _resolve(node.machine))):
                place = self.console
            self.nodes[node.name] = replace(place, zone=node.zone)
            if place.machine == self.console.machine:
                self.console = replace(self.console, zone=node.zone)

    def locate_hosts(self, hosts: Iterable[str], declared: str = "") -> Place:
        """Return the place of a service on ``hosts``. A detected machine overrides the ``declared`` location."""
        addresses = {address for host in hosts for address in _resolve(host)}
        if any(map(_is_local, addresses)):
            return self.console
        for name, host in self._hosts.items():
            if addresses and addresses & _resolve(host):
                return replace(self.nodes[name], disk="")
        return Place(declared=declared)

    def locate_path(self, path: Path, declared: str = "") -> Place:
        """Return the disk or the file server of ``path``, following symbolic links and mounts."""
        try:
            mount = rf"^\d+ \d+ {device_number(path)} .* - (?:nfs4?|cifs|smb3) .*,addr=([^,\s]+)"
            if server := re.search(mount, MOUNTS.read_text(errors="replace"), re.MULTILINE):
                return self.locate_hosts([server[1]], declared)
            return replace(self.console, disk=disk_name(path))
        except OSError as error:
            logger.warning("cannot find the disk of %s: %s", path, error)
            return self.console

    def locate_store(self, url: str = "") -> Place:
        """Return the place of a backup or archive store (default: ``MQ_BACKUPS``)."""
        url = url or settings.MQ_BACKUPS
        declared = env.MQ_BACKUPS_LOCATION if url == settings.MQ_BACKUPS else ""
        protocol, _separator, path = url.rpartition("::")[2].rpartition("://")
        if protocol in ("", "file", "local"):
            return self.locate_path(Path(path).expanduser(), declared)
        if protocol == "memory":
            return self.console
        endpoint = (
            str(env.MQ_BACKUP_S3_ENDPOINT)
            if url.startswith(remote.SCHEMES)
            else str(SecretUrl(f"{protocol}://{path}"))
        )
        return self.locate_hosts([urlsplit(endpoint).hostname or ""], declared)

    def locate_site(self, site: OtherSite) -> Place:
        hosts = (address.rpartition(":")[0] for address in site.addresses)
        return self.locate_hosts(hosts, env.MQ_STANDBY_LOCATION)


def store_warning(url: str, nodes: Collection[Node] = ()) -> str:
    """Return the failure in which a store's recovery point may not hold, or an empty string."""
    locator = Locator(nodes)
    return _location_warning(locator, locator.locate_store(url))


def site_warning(site: OtherSite | None, nodes: Collection[Node] = ()) -> str:
    """Return the failure in which a standby's recovery point may not hold, or an empty string."""
    locator = Locator(nodes)
    return "" if site is None else _location_warning(locator, locator.locate_site(site))


def _location_warning(locator: Locator, place: Place) -> str:
    if names := sorted(name for name, node in locator.nodes.items() if node.machine == place.machine):
        return _("This copy is on the same machine as %s, and would be lost with it.") % ", ".join(names)
    if place.machine:
        return _("This copy is on the console's machine, and would be lost with it.")
    return "" if place.declared == "other-site" else _("This copy is not known to be on another site.")


def _resolve(host: str) -> set[str]:
    """Return the IP addresses of ``host``, or its name if it has none."""
    try:
        return {str(info[4][0]) for info in socket.getaddrinfo(host.strip("[]"), None)} if host else set()
    except OSError, UnicodeError:
        return {host}


def _is_local(address: str) -> bool:
    """Return whether this machine has ``address``. Only then can a socket be bound to it."""
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return address == "::1"  # IPv6 may be disabled.
    return True
