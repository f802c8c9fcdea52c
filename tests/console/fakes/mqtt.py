"""MQTT sessions and retained messages of the fake cluster."""

from __future__ import annotations

from brokers.adapters.control.mqtt import Mqtt, MqttSession, MqttSessionDetails, RetainedPage
from brokers.adapters.listing import Listing, Query, paginate_rows
from brokers.domain.errors import NotFound
from tests.console.fakes.messages import message


class FakeMqtt(Mqtt):
    """Has one session and one retained message. It ignores deletions of retained messages."""

    def __init__(self) -> None:
        lamp = MqttSession("/", "lamp", "lamp#00000001", "connected", has_will=True, queue="mqtt-sessions-1")
        self.all_sessions = [MqttSessionDetails(lamp, will_topic="wills/ann@example.org")]
        self.retained = [message(7, "from bob@example.org", routing_key="users.ann@example/org")]

    def sessions(self, query: Query) -> Listing[MqttSession]:
        return paginate_rows((details.session for details in self.all_sessions), query)

    def session(self, vhost: str, client_id: str) -> MqttSessionDetails:
        for details in self.all_sessions:
            if (details.session.vhost, details.session.client_id) == (vhost, client_id):
                return details
        raise NotFound(client_id)

    def delete_session(self, vhost: str, session_id: str) -> None:
        self.all_sessions = [details for details in self.all_sessions if details.session.id != session_id]

    def retained_messages(
        self, vhost: str, topic_filter: str, first: int, count: int, max_bytes: int
    ) -> RetainedPage:
        return RetainedPage(messages=self.retained, next=None, total=len(self.retained))

    def delete_retained(self, vhost: str, position: int) -> None:
        pass
