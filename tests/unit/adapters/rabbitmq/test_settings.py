"""RabbitMQ connection settings and their validation errors."""

from __future__ import annotations

from typing import Any

import pytest

from brokers import adapters
from brokers.adapters.rabbitmq.settings import InvalidSettings, RabbitSettings
from brokers.domain.errors import RequestRejected

VALID_SETTINGS = {"urls": ["https://mq1:15671/", "http://[::1]:15672"], "user": "ann", "password": "s3cret"}


def test_amqp_addresses_are_optional() -> None:
    settings = RabbitSettings.parse(VALID_SETTINGS)
    assert settings.urls == ("https://mq1:15671", "http://[::1]:15672")
    assert settings.amqp == ()
    assert RabbitSettings.parse({**VALID_SETTINGS, "amqp": ["amqp://mq1:5673"]}).amqp == ("amqp://mq1:5673",)
    assert "s3cret" not in repr(settings)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"urls": []}, "a management API URL is required"),
        ({"urls": "https://mq1"}, "'urls' must be a list"),
        ({"urls": ["mq1:15671"]}, "'mq1:15671' must start with https:// or http://"),
        ({"urls": ["https://mq1:port"]}, "invalid URL: the host or port"),
        ({"urls": ["https://ann:s3cret@mq1"]}, "a URL must not contain a username or password"),
        ({"urls": ["https://mq1/?a=b"]}, "must not have a query string or fragment"),
        ({"amqp": ["https://mq1"]}, "must start with amqps:// or amqp://"),
        ({"user": ""}, "a RabbitMQ user is required"),
        ({"password": 7}, "'password' must be a string"),
    ],
)
def test_invalid_settings_are_reported_as_cluster_errors(change: dict[str, Any], why: str) -> None:
    with pytest.raises(InvalidSettings, match=why) as error:
        RabbitSettings.parse({**VALID_SETTINGS, **change})
    assert "s3cret" not in str(error.value)
    with pytest.raises(RequestRejected, match=why):
        adapters.connect("rabbitmq", {**VALID_SETTINGS, **change}).snapshot()
