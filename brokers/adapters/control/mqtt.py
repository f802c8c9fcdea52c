"""Lists and deletes the embedded cluster's MQTT sessions and retained messages."""

from __future__ import annotations

from brokers.adapters.control.calls import ControlCalls
from brokers.adapters.interfaces.messages import Message
from brokers.adapters.listing import Listing, Query
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.api import RetainedPage as RetainedPage
from brokers.embedded.engine.control.mqtt_rows import MqttSession as MqttSession
from brokers.embedded.engine.control.mqtt_rows import MqttSessionDetails as MqttSessionDetails
from brokers.embedded.engine.core.mqtt.topics import REPLICATED_QUEUES as REPLICATED_QUEUES
from brokers.embedded.engine.core.mqtt.topics import RETAINED_QUEUE as RETAINED_QUEUE
from brokers.embedded.engine.core.mqtt.topics import swap_separators


class Mqtt(ControlCalls):
    """Lists and deletes MQTT's state. All methods raise ``ClusterError`` and its subclasses."""

    def sessions(self, query: Query) -> Listing[MqttSession]:
        """Return a page of the sessions of ``query.vhost``, sorted by ``client_id`` or ``queued``."""
        return self._call(api.ListMqttSessions(query))

    def session(self, vhost: str, client_id: str) -> MqttSessionDetails:
        """Return a client's session. Raises ``NotFound``."""
        return self._call(api.GetMqttSession(client_id, vhost=vhost))

    def delete_session(self, vhost: str, session_id: str) -> None:
        """End a session. Raises ``NotFound`` if it has ended, even if its client has a new one."""
        self._call(api.DeleteMqttSession(session_id, vhost=vhost))

    def retained_messages(
        self, vhost: str, topic_filter: str, first: int, count: int, max_bytes: int
    ) -> RetainedPage:
        """Return the messages that match a filter, or all for "". ``first`` is 0 or a page's ``next``."""
        return self._call(
            api.ListRetained(topic_filter, first, count, max_bytes, vhost=vhost, name=RETAINED_QUEUE)
        )

    def delete_retained(self, vhost: str, position: int) -> None:
        """Delete the retained message at a position. Raises ``NotFound`` if it has been replaced."""
        self._call(api.DeleteRetained(position, vhost=vhost, name=RETAINED_QUEUE))


def topic_of(message: Message) -> str:
    return swap_separators(message["routing_key"].encode()).decode()
