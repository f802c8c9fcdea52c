"""The effective policy of a queue and the origin of each setting."""

from __future__ import annotations

from brokers.embedded.engine.core.amqp import methods as m
from brokers.embedded.engine.core.metadata import commands
from brokers.embedded.engine.core.metadata.policies import Policy
from brokers.embedded.engine.core.metadata.setting_sources import (
    Origin,
    Setting,
    matching_policies,
    setting_origins,
)
from tests.unit.engine.metadata.support import MetadataReplica, TopologyClient


def set_policy(
    cluster: MetadataReplica, name: str, priority: int = 0, operator: bool = False, **definition: object
) -> None:
    policy_keys = {key.replace("_", "-"): value for key, value in definition.items()}
    cluster.commit(commands.SetPolicy("/", Policy(name, "^q", "queues", priority, policy_keys), operator))


def settings_by_name(cluster: MetadataReplica, name: str = "q") -> dict[str, Setting]:
    vhost = cluster.metadata.state.vhosts["/"]
    return {setting.name: setting for setting in setting_origins(vhost, vhost.queues[name])}


def test_candidate_policies_are_ranked_with_reasons(cluster: MetadataReplica, client: TopologyClient) -> None:
    client.ok(m.QueueDeclare(queue="q", durable=True))
    vhost = cluster.metadata.state.vhosts["/"]

    def ranked() -> list[tuple[str, bool, str]]:
        rows = matching_policies(vhost.policies.values(), vhost.queues["q"])
        return [(row.policy.name, row.in_force, row.why) for row in rows]

    assert ranked() == []
    set_policy(cluster, "low", 1, max_length=1)
    assert ranked() == [("low", True, "only")]
    set_policy(cluster, "high", 5, max_length=1)
    assert ranked() == [("high", True, "priority"), ("low", False, "lower-priority")]
    set_policy(cluster, "also", 5, max_length=1)
    assert ranked() == [
        ("also", True, "name"),
        ("high", False, "later-name"),
        ("low", False, "lower-priority"),
    ]


def test_lowest_limit_wins_and_reports_its_origin(cluster: MetadataReplica, client: TopologyClient) -> None:
    client.ok(m.QueueDeclare(queue="q", durable=True, arguments={"x-max-length": 50}))
    set_policy(cluster, "p", max_length=20, message_ttl=1000)
    set_policy(cluster, "o", operator=True, max_length=30, message_ttl=500)
    settings = settings_by_name(cluster)
    assert settings["max-length"] == Setting(
        "max-length",
        20,
        Origin.POLICY,
        ((Origin.POLICY, 20), (Origin.OPERATOR, 30), (Origin.ARGUMENT, 50)),
    )
    assert settings["message-ttl"].value == 500
    assert settings["message-ttl"].origin == Origin.OPERATOR


def test_argument_overrides_policy_and_defaults_are_reported(
    cluster: MetadataReplica, client: TopologyClient
) -> None:
    client.ok(
        m.QueueDeclare(
            queue="q", durable=True, arguments={"x-dead-letter-exchange": "mine", "x-queue-type": "quorum"}
        )
    )
    set_policy(cluster, "p", dead_letter_exchange="theirs", overflow="reject-publish")
    settings = settings_by_name(cluster)
    assert settings["dead-letter-exchange"].sources == ((Origin.ARGUMENT, "mine"), (Origin.POLICY, "theirs"))
    assert settings["overflow"].value == "reject-publish"
    assert settings["overflow"].origin == Origin.POLICY
    assert settings["delivery-limit"] == Setting("delivery-limit", 20, Origin.DEFAULT, ())
    assert settings["retention-ms"].origin is Origin.DEFAULT
