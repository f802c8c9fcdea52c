"""Configures the STOMP front end. A node imports this module only if the protocol is enabled."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from brokers.embedded.engine.core.amqp.translation import FrontEnd, TranslatedConnection
from brokers.embedded.engine.core.stomp.front_end import StompFrontEnd, StompSettings
from brokers.system.environment import env


def front_end_factory() -> Callable[[TranslatedConnection], FrontEnd]:
    """Read the settings. Raise ``ConfigError`` if one is invalid."""
    settings = StompSettings(
        default_user=env.MQ_STOMP_DEFAULT_USER,
        default_password=env.MQ_STOMP_DEFAULT_PASSWORD,
        default_vhost=env.MQ_STOMP_VHOST,
        topic_exchange=env.MQ_STOMP_EXCHANGE,
        has_implicit_connect=env.MQ_STOMP_IMPLICIT_CONNECT,
        has_certificate_login=env.MQ_STOMP_CERT_LOGIN,
        hides_server_info=env.MQ_STOMP_HIDE_SERVER_INFO,
        requeues_nacked=env.MQ_STOMP_NACK_REQUEUE,
        max_body_bytes=env.MQ_STOMP_MAX_FRAME_SIZE,
    )
    return partial(StompFrontEnd, settings)
