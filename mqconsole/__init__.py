"""The Django project: settings, users, the web and Celery applications, and the ``mqconsole`` command."""
