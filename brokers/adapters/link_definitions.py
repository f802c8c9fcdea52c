"""Re-exports the engine's model of shovels and upstreams, which follows RabbitMQ's, for the console."""

from brokers.embedded.engine.core.links.definitions import ShovelDefinition as ShovelDefinition
from brokers.embedded.engine.core.links.definitions import UpstreamDefinition as UpstreamDefinition
from brokers.embedded.engine.core.links.definitions import parse_link as parse_link
from brokers.embedded.engine.core.links.hops import Location as Location
from brokers.embedded.engine.core.links.upstream import name_queue as name_queue
from brokers.embedded.engine.core.metadata.parameters import default_vhost as default_vhost
from brokers.embedded.engine.core.queue_protocol.stream import OFFSET_ARGUMENT as OFFSET_ARGUMENT
