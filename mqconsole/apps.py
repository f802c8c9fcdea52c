"""The Django app of the project itself."""

from importlib import import_module

from django.apps import AppConfig
from django.core import checks

from brokers.system.allocator import limit_retained_memory
from monitoring.broadcast import check_redis_authentication


class ProjectConfig(AppConfig):
    """Makes the project's Celery application the default in every process that sets up Django."""

    name = "mqconsole"

    def ready(self) -> None:
        limit_retained_memory()
        # Not in __init__.py, as Celery suggests: "mqconsole --help" and the package build must not import Celery.
        import_module("mqconsole.celery")
        checks.register(check_redis_authentication, checks.Tags.security, deploy=True)
