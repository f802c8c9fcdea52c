"""The Celery application. Its broker is, by default, the embedded cluster: all nodes in one URL."""

import os
import sys

from celery import Celery

from monitoring.worker import SignOfLife

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mqconsole.settings")
# Django's checks load all pages, which workers and beat have no use for. "mqconsole migrate" has run them before.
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

# Celery's Django integration puts the working directory on sys.path, where a user's files would shadow modules.
_search_path = sys.path.copy()
app = Celery("mqconsole")
sys.path[:] = _search_path
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
app.steps["consumer"].add(SignOfLife)
