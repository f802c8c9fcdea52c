"""The Celery application. Its broker is, by default, the embedded cluster: all nodes in one URL."""

import os
import sys

from celery import Celery

from monitoring.worker import SignOfLife

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mqconsole.settings")
# Django's checks load all pages, which workers and beat have no use for. "mqconsole migrate" has run them before.
os.environ.setdefault("CELERY_SKIP_CHECKS", "1")

# Celery's Django integration puts the working directory on sys.path, where a user's files would shadow modules.
_search_path = sys.path.copy()
app = Celery("mqconsole")
sys.path[:] = _search_path
app.config_from_object("django.conf:settings", namespace="CELERY")
app.autodiscover_tasks()
app.steps["consumer"].add(SignOfLife)
