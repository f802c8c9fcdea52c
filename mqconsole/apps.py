"""The Django app of the project itself."""

from importlib import import_module

from django.apps import AppConfig
from django.core import checks

from brokers.system.allocator import limit_retained_memory
from brokers.system.tls import disable_strict_flag_in_libraries
from monitoring.broadcast import check_redis_authentication
from mqconsole import data_directory


class ProjectConfig(AppConfig):
    """Prepares the data directory and the default Celery application in every process that sets up Django."""

    name = "mqconsole"

    def ready(self) -> None:
        # This app is the first in INSTALLED_APPS, so the others can use the secret key and write files.
        data_directory.prepare()
        limit_retained_memory()
        disable_strict_flag_in_libraries()
        # Not in __init__.py, as Celery suggests: "mqconsole --help" and the package build must not import Celery.
        import_module("mqconsole.celery")
        checks.register(check_redis_authentication, checks.Tags.security, deploy=True)
