"""The schema of the environment variables, and the rule that no other code parses them."""

from __future__ import annotations

import re
import traceback
from typing import Final

import pytest

from brokers.embedded.engine.config import DEFAULT_AMQP_PORT, DEFAULT_NODES
from brokers.embedded.engine.core.amqp import constants as amqp
from brokers.embedded.engine.core.queue.arguments import QUEUE_TYPES
from brokers.embedded.engine.node.resource_limits import MEMORY_HIGH_WATERMARK, ResourceLimits
from brokers.embedded.engine.rabbitmq_conf.supported import RULES
from brokers.system.environment import VARIABLES, ConfigError, Environment, env
from brokers.system.secret_url import SecretUrl
from mqconsole import paths, reference

SOURCES: Final = [
    path
    for package in ("brokers", "monitoring", "mqconsole")
    for path in (paths.SOURCE_ROOT / package).rglob("*.py")
    if path.parent != paths.SOURCE_ROOT / "brokers" / "system" / "environment"
]
DIRECT_READ: Final = re.compile(
    r"""(?:\.get|getenv)\(\s*f?"MQ_ | \[f?"MQ_\w+"\](?!\ =\ ) | "MQ_\w+"\ (?:not\ )?in\ os\.environ
    | (?:os\.environ\.get|getenv)\(\s*[^"\s]  # A computed name could be any variable.""",
    re.VERBOSE,
)


def read(name: str, text: str) -> object:
    return getattr(Environment({name: text}), name)


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("MQ_HTTPS", "yes", True),
        ("MQ_HTTPS", "1", True),
        ("MQ_AMQP_PLAIN", "OFF", False),
        ("MQ_AMQP_PLAIN", "", True),
        ("MQ_HEARTBEAT", " 0 ", 0),
        ("MQ_LOG_FORMAT", "JSON", "json"),
        ("MQ_SECRET_KEY", " a secret ", " a secret "),
        ("MQ_SECOND_FACTOR_ROLES", "on call, admin,", ("on call", "admin")),
        ("MQ_LOOPBACK_USERS", "none", ()),
        ("MQ_LOOPBACK_USERS", " , ", ("guest",)),
        ("MQ_OIDC_ROLES", "cn=ops = operator, b=admin", (("cn=ops", "operator"), ("b", "admin"))),
        ("MQ_METRICS_ALLOWED", "", ()),
        ("MQ_ZONE", "", ""),
        ("MQ_SMTP_URL", "", SecretUrl()),
        ("MQ_SMTP_URL", "smtp://me%40x:p%3Ass@mail", SecretUrl("smtp://me%40x:p%3Ass@mail")),
        ("MQ_SMTP_URL", "smtps://mail:4650", SecretUrl("smtps://mail:4650")),
        ("MQ_SMTP_URL", "smtp+plain://127.0.0.1", SecretUrl("smtp+plain://127.0.0.1")),
    ],
)
def test_value_is_parsed(name: str, text: str, value: object) -> None:
    assert read(name, text) == value


@pytest.mark.parametrize(
    ("name", "text", "accepted"),
    [
        ("MQ_HTTPS", "maybe", "yes or no"),
        ("MQ_NODES", "many", "a whole number from 1 to 9"),
        ("MQ_HTTP_PORT", "70000", "a whole number from 1 to 65535"),
        ("MQ_ISOLATION_TIMEOUT", "2", "a whole number of at least 3"),
        ("MQ_MEMORY_HIGH_WATERMARK", "nan", "a number from 0 to 1"),
        ("MQ_TLS_VERSIONS", "tlsv1.3,sslv3", "a list of tlsv1.2 or tlsv1.3"),
        ("MQ_TRUSTED_PROXIES", "proxy", "a list of IP networks, such as 10.0.0.0/8"),
        ("MQ_OIDC_ROLES", "admin", "a list of key=value pairs"),
        ("MQ_TRACE_URL", "javascript://{trace_id}", "an HTTP or HTTPS URL that contains {trace_id}"),
    ],
)
def test_error_names_the_variable_the_value_and_the_accepted_values(
    name: str, text: str, accepted: str
) -> None:
    with pytest.raises(ConfigError) as caught:
        read(name, text)
    assert str(caught.value) == f"{name} is {text!r}; set it to {accepted}"


@pytest.mark.parametrize(
    "text", ["hunter2:25", "http://u:hunter2@mail", "smtp://", "smtp://h:99999", "smtp://u:hunter2"]
)
def test_error_omits_a_secret(text: str) -> None:
    with pytest.raises(ConfigError, match="MQ_SMTP_URL is invalid") as caught:
        read("MQ_SMTP_URL", text)
    assert "hunter2" not in "".join(traceback.format_exception(caught.value))


def test_mail_server_does_not_show_its_password() -> None:
    assert "hunter2" not in repr(read("MQ_SMTP_URL", "smtp://u:hunter2@mail"))


def test_variable_is_read_at_each_access(monkeypatch: pytest.MonkeyPatch) -> None:
    for seconds in (5, 6):
        monkeypatch.setenv("MQ_HEARTBEAT", str(seconds))
        assert seconds == env.MQ_HEARTBEAT


def test_schema_agrees_with_the_constants_of_the_engine() -> None:
    defaults = Environment({})
    settings = amqp.ConnectionSettings(str)
    for field in ("heartbeat", "frame_max", "channel_max"):
        assert getattr(defaults, f"MQ_{field.upper()}") == getattr(settings, field)
    assert ResourceLimits(1 << 40, 0).max_message_bytes == settings.max_message_size
    assert defaults.MQ_AUTH_MECHANISMS == amqp.ALL_MECHANISMS
    assert defaults.MQ_CONSUMER_TIMEOUT == 1_800_000
    assert VARIABLES["MQ_FRAME_MAX"].kind.accepted.endswith(
        f"{amqp.FRAME_MIN_SIZE} to {amqp.MAX_FRAME_BYTES}"
    )
    assert tuple(read("MQ_DEFAULT_QUEUE_TYPE", name) for name in QUEUE_TYPES) == QUEUE_TYPES
    described = [VARIABLES[name].unset for name in ("MQ_NODES", "MQ_AMQP_PORT", "MQ_MEMORY_HIGH_WATERMARK")]
    assert described == [str(DEFAULT_NODES), str(DEFAULT_AMQP_PORT), str(MEMORY_HIGH_WATERMARK)]


@pytest.mark.slow
def test_only_the_schema_reads_the_variables() -> None:
    assert [path for path in SOURCES if DIRECT_READ.search(path.read_text())] == []


def test_the_product_mentions_exactly_the_declared_variables() -> None:
    used = {name for path in SOURCES for name in re.findall(r"\bMQ_[A-Z0-9_]*[A-Z0-9]\b", path.read_text())}
    assert used == {name for name in VARIABLES if name.startswith("MQ_")}


def test_rabbitmq_conf_sets_only_declared_variables() -> None:
    assert {rule.variable for rule in RULES} <= set(VARIABLES)


def test_reference_describes_every_variable() -> None:
    page = (paths.SOURCE_ROOT / "docs/reference/configuration.md").read_text()
    lines = [
        line for name in re.findall(r"<!-- generated: (\S+) -->", page) for line in reference.SECTIONS[name]()
    ]
    rows = [line.strip("|").split("|") for line in lines if line.startswith("| `")]
    assert [name.strip(" `") for name, *_, description in rows if description.strip()] == list(VARIABLES)
