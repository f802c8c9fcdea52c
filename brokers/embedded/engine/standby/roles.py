"""The commands that pair two sites and change their roles, and the coordinator's work that completes them.

Every step is one compare-and-set of the site's record. Whichever node leads the metadata continues from that
record, so no step depends on the process or the operator that started it.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.join_secret import check_presented_certificate
from brokers.embedded.engine.control.protocol import (
    SITE,
    SITE_INVITATION,
    SITE_REHEARSAL,
    ControlError,
    auth_failed,
    bad_params,
    conflict,
    no_quorum,
)
from brokers.embedded.engine.control.site_rows import (
    FIRST_SYNC,
    OtherSite,
    ReplicationProgress,
    SiteStatus,
    StrandedQueue,
)
from brokers.embedded.engine.core.metadata import commands, site_pair
from brokers.embedded.engine.core.metadata.site import LOCAL_VHOSTS, ROLLBACK_VHOST, Site, is_replicated
from brokers.embedded.engine.core.metadata.site_pair import SOURCE_ROLES, Changes, SiteReport
from brokers.embedded.engine.core.metadata.topology import DELAY_QUEUE
from brokers.embedded.engine.core.raft.records import METADATA_GROUP
from brokers.embedded.engine.core.standby.leader import prepare_leader
from brokers.embedded.engine.hosts import host_and_port
from brokers.embedded.engine.management.log_source import LogSource
from brokers.embedded.engine.node.clocks import monotonic_s
from brokers.embedded.engine.node.cluster.machines import INVITATION_TTL_S
from brokers.embedded.engine.node.cluster.snapshots import Snapshots
from brokers.embedded.engine.node.layers import ClusterComponents, MessagingComponents
from brokers.embedded.engine.node.local_node import Credentials
from brokers.embedded.engine.node.scheduler import TICK_S
from brokers.embedded.engine.node.site_guard import CONNECTED_WITHIN_S
from brokers.embedded.engine.standby.base import SiteComponent
from brokers.embedded.engine.standby.client import SiteClient, parse_address
from brokers.embedded.engine.standby.follower import CLOCK_TOLERANCE_MS, Follower, add_site_state
from brokers.embedded.engine.standby.queues import StandbyQueues
from brokers.embedded.engine.standby.source import SourceApi

REHEARSAL_TTL_S: Final = 86_400.0
"""The lifetime of a rehearsal's invitation, which is its credential for the whole copy."""
CONTACT_INTERVAL_S: Final = 0.5
STARTUP_CONTACT_TIMEOUT_S: Final = 2.0
LIMIT_ACK_TIMEOUT_S: Final = 5.0
STEP_INTERVAL_S: Final = 0.1
STEP_PAUSE_S: Final = 0.01
"""The pause after each step of the site's coordinator, which itself waits for work."""
MAX_SWITCHOVER_LAG_S: Final = 5.0
"""A switchover starts only below this recovery point, because clients wait while the standby catches up."""
ACK_GRACE_S: Final = 1.0
"""Timeout in a switchover for the consumers' acks, and again for the commit of those acks."""
NO_OTHER_SITE: Final = "this cluster has no other site; run 'mqconsole standby invite' to add a standby"

_log = logging.getLogger(__name__)


class SiteApi(SiteComponent):
    """The control API for the standby. The constructor registers its commands, tasks and ``LeaderFactory``."""

    def __init__(
        self,
        cluster: ClusterComponents,
        messaging: MessagingComponents,
        credentials: Credentials,
        snapshots: Snapshots,
    ) -> None:
        super().__init__(cluster, messaging)
        self._credentials = credentials
        self._source = SourceApi(cluster, messaging, LogSource(cluster, messaging, snapshots))
        self._standby_queues = queues = StandbyQueues(cluster, messaging)
        self._new_follower: Callable[[], Follower] = lambda: Follower(
            cluster, messaging, self._client, queues
        )
        self._follower: Follower | None = None
        self._site_client: SiteClient | None = None
        self._contact_problem = ""
        cluster.calls.methods |= self.methods | self._source.methods | queues.methods
        for work in (self.keep_contact, self.follow, self.advance):
            cluster.scheduler.periodic_work.append((work, STEP_PAUSE_S))
        self._queues.leaders.prepare_leader = lambda *queue: prepare_leader(
            self._guard.site, self._clock.now, *queue
        )

    # -- contact --------------------------------------------------------------------------------------

    def lookup_secret(self, hello: dict[str, Any]) -> bytes | None:
        """Return the secret with which the other site must authenticate. See ``auth.SecretLookup``."""
        site = self._site
        tls = self._credentials.tls
        credential = hello.get("invitation")
        if credential not in (SITE, SITE_INVITATION, SITE_REHEARSAL):
            return None
        if not self._local.has_joined:  # This node's metadata may have an old key, or none.
            raise no_quorum(f"{self._local.me.name} is starting")
        if tls is not None:
            check_presented_certificate(hello, tls.own_certificate)
        for proof in site.revocations:
            if proof.partition(":")[0] == hello.get("key_id"):
                raise auth_failed(f"this site was detached or replaced (proof {proof})")
        if credential == SITE and (not site.key or site.is_rehearsal):
            raise auth_failed("this cluster has no standby; pair the sites again with a new invitation")
        if credential == SITE_REHEARSAL and site.role != "standby":
            raise auth_failed("only a standby can be copied for a rehearsal")
        if credential != SITE and not (
            site.invitation_key and self._clock.now() < site.invitation_expires_at
        ):
            raise auth_failed("this invitation was already used or has expired; create a new one")
        return (site.key if credential == SITE else site.invitation_key).encode()

    def _client(self) -> SiteClient:
        """Return the client for the other site. Raise ControlError if there is none, as after a detach."""
        site = self._site
        if not site.key:
            raise conflict(NO_OTHER_SITE)
        settings = site.other_addresses, SITE_REHEARSAL if site.is_rehearsal else SITE, site.key
        if self._site_client is None or self._site_client.settings != settings:
            if self._site_client is not None:
                self._site_client.close()
            self._site_client = SiteClient(*settings, has_tls=self._credentials.tls is not None)
        return self._site_client

    async def _exchange_reports(self) -> SiteReport:
        """Exchange reports with the other site, and return its report. Raises ControlError."""
        site = self._site
        client = self._client()
        if site.is_rehearsal:
            raise conflict(NO_OTHER_SITE)
        try:
            report = await client.send(api.SiteExchange(await self._report()))
        except ControlError as error:
            epoch, client.revoked_in_epoch = client.revoked_in_epoch, None
            if epoch is None:
                raise
            await self._commit_reaction(
                site.key, lambda current: site_pair.react_to_revocation(current, epoch)
            )
            raise conflict(
                "the other site has detached or replaced this one; to pair a fenced site again, run 'mqconsole "
                "standby invite' there, and 'mqconsole standby follow' here"
            ) from error
        await self._handle_site_report(report, site.key, site.version)
        return report

    async def do_site_exchange(self, command: api.SiteExchange) -> SiteReport:
        self._require_lease()
        await self._handle_site_report(command.report, self._site.key)
        return await self._report()

    async def _handle_site_report(
        self, report: SiteReport, key: str, asked_in_version: int | None = None
    ) -> None:
        if report.cluster == self._state.cluster:
            raise conflict("the address of the other site points to this cluster, or to a copy of its data")
        self._guard.contact = report, monotonic_s(), key
        is_acknowledged = monotonic_s() - self._guard.acknowledged_at < api.MIN_MAX_LAG_S / 2
        await self._commit_reaction(
            key,
            lambda site: site_pair.react(
                site,
                self._state.cluster,
                report,
                is_current=site.version == asked_in_version,
                is_acknowledged=is_acknowledged,
            ),
        )

    async def _commit_reaction(self, key: str, react: Callable[[Site], Changes]) -> None:
        """Commit the changes that the other site's answer requires, unless its ``key`` was replaced meanwhile."""
        while (site := self._site).key == key != "" and (changes := react(site)):
            try:
                await self._change_site(site, changes)
            except ControlError:
                if self._site.version == site.version:
                    raise
            else:
                if "role" in changes:
                    _log.warning("this site is now %s in epoch %d", changes["role"], self._site.epoch)
                break
        self._guard.knows_role = True

    async def _try_exchange_reports(self) -> None:
        try:
            await self._exchange_reports()
            self._contact_problem = ""
        except ControlError as error:
            if not self._contact_problem:
                _log.warning("no contact with the other site: %s", error.text)
            self._contact_problem = error.text

    async def contact_before_serving(self) -> None:
        """Ask the standby whether it took over while this primary was down. Until then, the role is unknown."""
        if self._site.key and self._site.is_writable and not self._site.is_rehearsal:
            try:
                async with asyncio.timeout(STARTUP_CONTACT_TIMEOUT_S):
                    await self._try_exchange_reports()
            except TimeoutError:
                _log.warning("the other site has not answered; it may have been promoted")
        self._guard.knows_role = not self._guard.is_in_doubt()

    async def do_site_doubt_here(self, command: api.SiteDoubtHere) -> bool:
        return not self._guard.knows_role

    async def _confirm_site_role(self) -> None:
        """Mark the site's role as known if another node knows it, or if the site no longer has a standby."""
        answers, _ = await self._calls.call_all(api.SiteDoubtHere(), CONTACT_INTERVAL_S)
        if not all(answers.values()) or not self._site.is_replaceable:
            await self._committer.await_current_metadata()  # That node may have learned of a new role.
            self._guard.knows_role = True

    # -- the coordinator's work -----------------------------------------------------------------------

    async def keep_contact(self) -> None:
        site = self._site
        if self._is_coordinator and site.key and not site.is_rehearsal:
            await self._try_exchange_reports()
        await self._guard.wait_for_change(site.version, CONTACT_INTERVAL_S)

    async def follow(self) -> None:
        site = self._site
        if self._is_coordinator and site.role == "standby":
            self._follower = self._new_follower()
            await self._follower.run()
        elif site.role != "promoting":
            self._follower = None
        await self._guard.wait_for_change(site.version, STEP_INTERVAL_S)

    async def advance(self) -> None:
        """Take the next step of a switchover or a forced promotion, or close the clients of a blocked primary."""
        site = self._site
        if site.role == "primary" and (refusal := self._guard.refusal()):
            self._broker.disconnect_applications(refusal)
        try:
            if not self._guard.knows_role and self._local.ready.is_set():
                await self._confirm_site_role()
            if self._is_coordinator and site.role == "draining":
                await self._demote(site)
            elif self._is_coordinator and site.role == "promoting" and not self._promotion_wait_s():
                await self._change_site(site, site_pair.promote(site))
        except ControlError as error:
            _log.warning("cannot change the role of this site yet: %s", error.text)
        await self._guard.wait_for_change(site.version, STEP_INTERVAL_S)

    async def _demote(self, site: Site) -> None:
        await self._calls.call_all(api.SiteDrainHere())
        polled_at = self._source.polled_at
        if polled_at is None or monotonic_s() - polled_at > CONNECTED_WITHIN_S:
            # Once demoted, this site could not resume without the standby.
            _log.warning("the switchover was canceled, because the standby has stopped polling")
            await self._change_site(site, site_pair.cancel_switchover(site))
        else:
            await self._change_site(site, site_pair.demote(site, self._clock.now()))

    async def do_site_drain_here(self, command: api.SiteDrainHere) -> None:
        def has_unacked() -> bool:
            clients = (client for client in self._broker.connections if client.vhost not in LOCAL_VHOSTS)
            return any(channel.unacked for client in clients for channel in client.channels.values())

        def is_settling() -> bool:
            """Return whether acks or forwarded messages are uncommitted. A switchover now would repeat them."""
            queues = self._queues
            leaders = (replica.leader for replica in queues.replicas.values())
            return (
                any(proxy.settling for proxy in queues.proxies.values())
                or any(backlog.forwarded_bytes for backlog in queues.publish_backlog.vhosts.values())
                or any(leader is not None and leader.has_uncommitted_changes for leader in leaders)
            )

        await self._wait_briefly(lambda: self._site.role == "primary" or has_unacked())
        if self._site.role != "primary":
            self._broker.disconnect_applications(self._site.refusal())
            await self._wait_briefly(is_settling)

    async def _wait_briefly(self, is_pending: Callable[[], bool], timeout_s: float = ACK_GRACE_S) -> None:
        deadline = self._scheduler.now() + timeout_s
        while is_pending() and self._scheduler.now() < deadline:  # noqa: ASYNC110  The clients have no change event.
            await asyncio.sleep(TICK_S)

    # -- status ---------------------------------------------------------------------------------------

    async def do_standby_status(self, command: api.StandbyStatus) -> SiteStatus:
        leader = self._replication.multi.leader_of(METADATA_GROUP)
        status = await self.do_site_status_here(api.SiteStatusHere())
        if self._site.key and leader in self._peers.connections and leader is not None:
            try:
                leaders_status = await self._calls.call_node(leader, api.SiteStatusHere(), CONNECTED_WITHIN_S)
            except ControlError as error:
                return replace(status, progress=replace(status.progress, problem=error.text))
            return replace(leaders_status, is_active=status.is_active and leaders_status.role == "primary")
        return status

    async def do_site_status_here(self, command: api.SiteStatusHere) -> SiteStatus:
        site = self._site
        state = self._state
        progress, recovery_point_s = self._progress()
        rollback_vhost = state.vhosts.get(ROLLBACK_VHOST)
        return SiteStatus(
            state.cluster_name(self._local.cluster_name),
            site.role,
            site.epoch,
            self._guard.is_active() and self._lease.is_valid(),
            self._other_site(),
            bool(site.key) and not progress.promotion_blocker,
            None if recovery_point_s is None else round(recovery_point_s, 3),
            site.max_lag_s,
            site.is_lag_enforced,
            self._promotion_wait_s(),
            sum(q.vhost not in LOCAL_VHOSTS for node in state.nodes for q in state.transient_queues_on(node)),
            0 if rollback_vhost is None else len(rollback_vhost.queues),
            replace(progress, problem=progress.problem or self._contact_problem) if site.key else progress,
            site.lease_s,
            self._guard.is_in_doubt(),
        )

    def _other_site(self) -> OtherSite | None:
        site = self._site
        if not site.key:
            return None
        if self._guard.contact is None:
            return OtherSite(site.other_name, site.other_addresses, None, None, None, False, site.is_detached)
        report = self._guard.contact[0]
        age_s = round(monotonic_s() - self._guard.contact[1], 3)
        return OtherSite(
            site.other_name,
            site.other_addresses,
            report.role,
            report.epoch,
            age_s,
            age_s < CONNECTED_WITHIN_S and not site.is_detached,
            site.is_detached,
        )

    def _progress(self) -> tuple[ReplicationProgress, float | None]:
        """Return the progress of the standby, on whichever site it is, and its recovery point in seconds."""
        site = self._site
        source = self._source
        follower = self._follower
        now = monotonic_s()
        if not site.key:
            return ReplicationProgress(promotion_blocker="the cluster has no standby"), None
        if site.role == "fenced":
            return ReplicationProgress(
                promotion_blocker="this site has not rejoined since the other was promoted"
            ), None
        if site.role in SOURCE_ROLES:
            if source.polled_site != (site.key, site.epoch) or source.polled_at is None:
                return ReplicationProgress(promotion_blocker="the standby has not connected"), None
            progress = source.progress
            # A standby that has started over no longer has the rounds that it has reported as complete.
            is_empty = progress.promotion_blocker == FIRST_SYNC
            age_s = None if source.synced_at is None or is_empty else now - source.synced_at
            if now - source.polled_at > CONNECTED_WITHIN_S:
                return replace(progress, promotion_blocker="the standby is not connected"), age_s
            if age_s is None and not progress.promotion_blocker:
                return replace(progress, promotion_blocker="the recovery point is unknown"), None
            return progress, age_s
        progress = ReplicationProgress() if follower is None else follower.progress
        progress = add_site_state(progress, site, self._alarms.blocked)
        if not site.synced_at:  # A promotion can use the first round only once it is committed.
            return progress, None
        if follower is not None and follower.synced_at is not None:
            return progress, now - follower.synced_at
        # This site's clock follows the primary's only within a tolerance.
        age_ms = self._clock.now() - site.synced_at
        error_ms = 2 * CLOCK_TOLERANCE_MS
        return progress, (max(0, age_ms) + error_ms) / 1000 if age_ms > -error_ms else None

    def _promotion_wait_s(self) -> float | None:
        return self._guard.promotion_wait_s(None if self._guard.contact is None else self._guard.contact[0])

    # -- pairing --------------------------------------------------------------------------------------

    async def _current_site(self, *roles: str, action: str) -> Site:
        """Return the site's current record. Raise ControlError ``conflict`` unless it has one of ``roles``."""
        await self._committer.await_current_metadata()
        site_pair.require_role(self._site, *roles, action=action)
        return self._site

    async def do_standby_invite(self, command: api.StandbyInvite) -> api.StandbyInvitation:
        role, action = ("standby", "rehearse") if command.rehearsal else ("primary", "invite a standby")
        site = await self._current_site(role, action=action)
        key = secrets.token_urlsafe(24)
        if command.rehearsal and not site.synced_at:
            raise conflict("cannot rehearse: the first sync is not complete")
        ttl_s = REHEARSAL_TTL_S if command.rehearsal else INVITATION_TTL_S
        changes: dict[str, object] = {
            "invitation_key": key,
            "invitation_expires_at": self._clock.now() + int(ttl_s * 1000),
        }
        addresses = _check_addresses(command.addresses)
        if not command.rehearsal:
            changes["own_addresses"] = addresses = addresses or site.own_addresses
            changes["invitation_max_lag_s"] = command.max_lag_s
        await self._change_site(site, changes)
        return api.StandbyInvitation(
            invitation=f"{','.join(self._addresses(addresses))}/{key}", seconds=ttl_s
        )

    async def do_standby_follow(self, command: api.StandbyFollow) -> None:
        site = await self._current_site("primary", "fenced", action="follow another site")
        is_fenced = site.role == "fenced"
        if not is_fenced and (site.key or any(map(is_replicated, self._state.queues()))):
            raise conflict(
                "only a cluster without durable queues and without a standby can follow another site; start one "
                "with an empty MQ_HOME"
            )
        joined_addresses, _, invitation_key = command.invitation.strip().rpartition("/")
        if not joined_addresses:
            raise bad_params(
                "this is not an invitation; paste the whole line from 'mqconsole standby invite'"
            )
        addresses = _check_addresses(joined_addresses.split(","))
        own_addresses = _check_addresses(command.addresses)
        key = secrets.token_urlsafe(32)
        has_tls = self._credentials.tls is not None
        own_report = replace(await self._report(), addresses=self._addresses(own_addresses))
        client = SiteClient(addresses, SITE_INVITATION, invitation_key, has_tls=has_tls)
        try:
            report = await client.send(api.SitePair(own_report, key, command.max_lag_s, has_tls))
        finally:
            client.close()
        is_rehearsal = report.role != "primary"
        if is_rehearsal and is_fenced:
            raise conflict("this invitation is for a rehearsal; create one on the primary")
        changes = site_pair.follow(site, invitation_key if is_rehearsal else key, report) | {
            "is_rehearsal": is_rehearsal,
            "own_addresses": own_addresses,
            "other_name": report.name,
            "other_addresses": addresses,
        }
        if is_rehearsal:  # A rehearsal does not poll, and its messages must have their age too.
            changes["clock_offset_ms"] = report.time - self._clock.system_time(self._peers.connections)
        await self._committer.commit(commands.change_site(site.version, changes, if_empty=not is_fenced))

    async def do_site_pair(self, command: api.SitePair) -> SiteReport:
        site = await self._current_site("primary", "standby", action="accept a standby")
        if command.report.cluster == self._state.cluster:
            raise conflict("a cluster cannot follow itself; run this command on the other site")
        site_pair.require_format(self._peers.format, command.report, "pair the sites")
        if site.role == "primary":
            if not site.invitation_key:
                raise auth_failed("this invitation has just been used; create a new one")
            if command.has_tls != (self._credentials.tls is not None):
                raise conflict(
                    "only one of the sites listens on the network; set MQ_HOST on both, and restart them"
                )
            other = {
                "other_name": command.report.name,
                "other_addresses": _check_addresses(command.report.addresses),
            }
            max_lag_s = command.max_lag_s or site.invitation_max_lag_s
            await self._replace_standby(
                site, lambda s: site_pair.accept_standby(s, command.key, max_lag_s) | other
            )
        return await self._report()

    async def do_standby_detach(self, command: api.StandbyDetach) -> None:
        site = await self._current_site("primary", action="detach the other site")
        await self._replace_standby(site, site_pair.detach)

    async def _replace_standby(self, site: Site, transition: Callable[[Site], Changes]) -> None:
        """Ask the standby to release the lag limit, then commit ``transition``, which fails if it has not."""
        if site.is_lag_enforced:
            await self._set_max_lag(None)
            if self._site.is_lag_enforced:
                await self._change_site(self._site, site_pair.set_max_lag(self._site, site.max_lag_s))
        if (self._site.key, self._site.invitation_key) != (site.key, site.invitation_key):
            raise conflict("the standby or the invitation has changed in the meantime; try again")
        await self._change_site(self._site, transition(self._site))

    async def do_standby_set_max_lag(self, command: api.StandbySetMaxLag) -> None:
        await self._committer.await_current_metadata()
        await self._set_max_lag(command.max_lag_s)

    async def _set_max_lag(self, max_lag_s: float | None) -> None:
        """Request a limit, and give the standby some time to acknowledge it."""
        await self._change_site(self._site, site_pair.set_max_lag(self._site, max_lag_s))
        await self._wait_briefly(lambda: self._site.lease_s not in (None, max_lag_s), LIMIT_ACK_TIMEOUT_S)

    async def do_standby_continue_alone(self, command: api.StandbyContinueAlone) -> None:
        await self._committer.await_current_metadata()
        await self._change_site(self._site, site_pair.continue_alone(self._site))

    # -- changing roles -------------------------------------------------------------------------------

    async def do_standby_switchover(self, command: api.StandbySwitchover) -> None:
        await self._committer.await_current_metadata()
        if self._site.epoch != command.epoch or self._site.role in ("draining", "demoted"):
            return
        if self._site.role == "standby" and command.invitation is None:
            await self._client().send(api.StandbySwitchover(command.epoch))
            return
        other = await self._exchange_reports()  # Afterward, this site has to reach the other one.
        site_pair.require_format(other.format, await self._report(), "switch over")
        site = await self._current_site(*SOURCE_ROLES, action="switch over")
        if site.role != "primary" or site.epoch != command.epoch:
            return
        progress, recovery_point_s = self._progress()
        if other.role != "standby" or progress.promotion_blocker:
            raise conflict(
                f"cannot switch over: {progress.promotion_blocker or f'the other site is {other.role}'}"
            )
        if progress.failed_definitions:
            raise conflict(
                f"cannot switch over: the standby has not replicated {progress.failed_definitions[0]}"
            )
        if recovery_point_s is None or recovery_point_s + progress.behind_lag_s > MAX_SWITCHOVER_LAG_S:
            raise conflict(
                f"cannot switch over: the standby is more than {MAX_SWITCHOVER_LAG_S:g} s behind; wait for it"
            )
        try:
            await self._change_site(site, site_pair.start_switchover(site, secrets.token_hex(8)))
        except ControlError:
            if self._site.role == "primary" and self._site.epoch == command.epoch:
                raise  # Otherwise another operator has started it.

    async def do_standby_promote(self, command: api.StandbyPromote) -> None:
        await self._committer.await_current_metadata()
        if self._site.role in ("primary", "promoting") and self._site.epoch > command.epoch:
            if self._site.role == "promoting" and command.skip_wait:
                await self._change_site(self._site, site_pair.promote(self._site))
            return
        site = self._site
        wait_s = None if command.skip_wait else self._promotion_wait_s()
        changes = site_pair.start_promotion(site, wait_s)
        if site.epoch != command.epoch:
            raise conflict(
                f"cannot promote: the site is now in epoch {site.epoch}; check its status and try again"
            )
        blocker = self._progress()[0].promotion_blocker
        if site.role == "demoted":
            blocker = "a switchover is in progress, and the other site may have taken over"
        if blocker and not command.force and site.role != "promoting":
            raise conflict(f"cannot promote: {blocker}; use --force to accept the loss")
        if wait_s is None and command.needs_lease:
            raise conflict(
                "cannot promote: the lag limit was lifted after the plan was shown; read the plan again"
            )
        await self._change_site(site, changes)
        _log.warning(
            "this site was promoted by force, and is %s in epoch %d", self._site.role, self._site.epoch
        )

    async def do_standby_stranded(self, command: api.StandbyStranded) -> list[StrandedQueue]:
        await self._current_site("fenced", action="list the stranded messages")
        if (other := await self._exchange_reports()).role != "primary":
            raise conflict(f"cannot rejoin: the other site is {other.role}, not the primary")
        theirs = {item[1:4]: item.term_history for item in await self._client().send(api.SiteTermHistories())}
        firsts = {
            item.group: item.term_history.shared_end(theirs[item[1:4]]) if item[1:4] in theirs else 0
            for item in await self._standby_queues.do_site_term_histories(api.SiteTermHistories())
        }
        counts = await self._standby_queues.count_from(firsts)
        queues = [queue for queue in self._state.queues() if is_replicated(queue)]
        if unavailable := [queue.name for queue in queues if queue.group not in counts]:
            raise no_quorum(
                f"queue {unavailable[0]!r} has no leader; start all nodes of this site and try again"
            )
        return [
            StrandedQueue(
                q.vhost,
                q.name,
                "delayed" if q.type == DELAY_QUEUE else "queue",
                firsts[q.group],
                counts[q.group],
            )
            for q in queues
            if counts[q.group]
        ]

    async def do_standby_rejoin(self, command: api.StandbyRejoin) -> None:
        site = await self._current_site("fenced", "standby", action="rejoin")
        if site.role == "standby":
            return
        stranded = sum(queue.messages for queue in await self.do_standby_stranded(api.StandbyStranded()))
        if stranded > command.saved_messages:
            raise conflict(
                f"cannot rejoin: {stranded} messages are stranded, but only {command.saved_messages} were saved"
            )
        await self._committer.await_current_metadata()
        await self._change_site(self._site, site_pair.rejoin(self._site))


def _check_addresses(addresses: Sequence[str]) -> tuple[str, ...]:
    return tuple(host_and_port(*parse_address(address)) for address in addresses)
