"""The tag takes effect only when every node understands it, and then on every node."""

from brokers.embedded.engine.core.metadata import commands, snapshot
from brokers.embedded.engine.core.metadata.changes.access import set_vhost
from brokers.embedded.engine.core.metadata.changes.cluster import raise_format
from brokers.embedded.engine.core.metadata.events import PoliciesChanged
from brokers.embedded.engine.core.metadata.topology import UNLIMITED_NACKS_FORMAT, UNLIMITED_NACKS_TAG
from tests.unit.engine.metadata.support import MetadataReplica


def test_queues_are_reconfigured_when_the_format_or_the_tag_changes(cluster: MetadataReplica) -> None:
    state = cluster.metadata.state
    changed = PoliciesChanged("/")
    state.format = UNLIMITED_NACKS_FORMAT - 1
    set_vhost(state, commands.SetVhost("/", "", (UNLIMITED_NACKS_TAG,)))
    assert not state.has_unlimited_nacks("/")
    before = snapshot.load(snapshot.dump(state))
    assert changed in raise_format(state, commands.RaiseFormat(UNLIMITED_NACKS_FORMAT))[1]
    assert changed in snapshot.diff_states(before, state)
    assert changed in set_vhost(state, commands.SetVhost("/", "", ()))[1]
