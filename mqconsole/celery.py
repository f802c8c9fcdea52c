"""The Celery application. Its default broker is the reserved virtual host of the embedded cluster."""

import logging
import os
import sys
from typing import Any, Final

from celery import Celery, Task
from celery.app.amqp import AMQP
from celery.signals import worker_init, worker_process_init, worker_ready
from django.conf import settings
from kombu import Connection

from brokers.embedded.supervisor import console_login, task_broker
from brokers.system.allocator import start_trimming
from brokers.system.watchdog import Deadline
from monitoring.worker import HeartbeatStep

logger = logging.getLogger(__name__)

MAX_RECONNECT_INTERVAL_S: Final = 3
"""With kombu's 30 s, the worker would still be missing when the alert about an outage of its broker resolves."""

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mqconsole.settings")
# Django's system checks import all views, which workers and beat do not need. "mqconsole migrate" has already
# run the checks.
os.environ.setdefault("CELERY_SKIP_CHECKS", "1")

# Celery prefers these variables to its settings. In a user's shell they belong to another application, whose broker
# must not receive the console's tasks. MQ_CELERY_BROKER is this project's setting.
for _name in (
    "BROKER_URL",
    "BROKER_READ_URL",
    "BROKER_WRITE_URL",
    "RESULT_BACKEND",
    "CONFIG_MODULE",
    "LOADER",
):
    os.environ.pop(f"CELERY_{_name}", None)


class TimeLimitedTask(Task):
    """A task whose time limit the watchdog enforces, because Celery's thread pool does not."""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        with Deadline(f"the task {self.name}", self.time_limit or self.app.conf.task_time_limit):
            return self.run(*args, **kwargs)


class _Connection(Connection):
    def ensure_connection(self, *args: Any, **kwargs: Any) -> Any:
        kwargs.setdefault("interval_max", MAX_RECONNECT_INTERVAL_S)
        return super().ensure_connection(*args, **kwargs)


class _Amqp(AMQP):
    Connection = _Connection


class ConsoleCelery(Celery):
    """A Celery app that looks up its broker URL per connection: the cluster may not exist when settings load."""

    def connection_for_read(self, url: str | None = None, **kwargs: Any) -> Any:
        return super().connection_for_read(url or self._broker_url(), **kwargs)

    def connection_for_write(self, url: str | None = None, **kwargs: Any) -> Any:
        return super().connection_for_write(url or self._broker_url(), **kwargs)

    def _broker_url(self) -> str:
        return self.conf.broker_url or task_broker.broker_url(settings.MQ_HOME)


@worker_init.connect
def _disable_worker_events(sender: Any, **kwargs: Any) -> None:
    """Disable the messages between workers. Celery has only command-line options for this, and no settings."""
    sender.options.update(without_gossip=True, without_heartbeat=True, without_mingle=True)


@worker_process_init.connect
def _start_trimming(**kwargs: Any) -> None:
    start_trimming()


@worker_ready.connect
def _check_broker(**kwargs: Any) -> None:
    if app.conf.broker_url and app.connection_for_read().virtual_host == "/":
        logger.warning(
            "MQ_CELERY_BROKER uses the default virtual host, where applications can read and send the console's "
            "tasks. Use a dedicated virtual host, or unset the variable."
        )


# Celery's Django integration puts the working directory on sys.path, where a user's files would shadow modules.
_search_path = sys.path.copy()
app = ConsoleCelery("mqconsole", amqp=_Amqp, task_cls=TimeLimitedTask)
sys.path[:] = _search_path
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
app.steps["consumer"].add(HeartbeatStep)


def _follow_password_rotation(sender: Celery, **_: object) -> None:
    sender.conf.broker_transport_options.update(
        console_login.transport_options(sender.conf.broker_url, settings.MQ_HOME)
    )


app.on_after_configure.connect(_follow_password_rotation)
