"""The commands of the control API. Each is declared once, as a subclass of ``Command``.

A node's handlers, the validation of parameters, the typed clients and docs/internals/control-api.md derive from
these declarations. That page also has the conventions, and the steps for adding a command.
"""

from brokers.embedded.engine.control.api.access import *
from brokers.embedded.engine.control.api.backups import *
from brokers.embedded.engine.control.api.base import *
from brokers.embedded.engine.control.api.clients import *
from brokers.embedded.engine.control.api.cluster import *
from brokers.embedded.engine.control.api.links import *
from brokers.embedded.engine.control.api.membership import *
from brokers.embedded.engine.control.api.messages import *
from brokers.embedded.engine.control.api.mqtt import *
from brokers.embedded.engine.control.api.recovery import *
from brokers.embedded.engine.control.api.replication import *
from brokers.embedded.engine.control.api.standby import *
from brokers.embedded.engine.control.api.topology import *
