"""The Django app of the project itself."""

from importlib import import_module

from django.apps import AppConfig


class ProjectConfig(AppConfig):
    """Makes the project's Celery application the default in every process that sets up Django."""

    name = "mqconsole"

    def ready(self) -> None:
        # Not in __init__.py, as Celery suggests: "mqconsole --help" and the package build must not import Celery.
        import_module("mqconsole.celery")
