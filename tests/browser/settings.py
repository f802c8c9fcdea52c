"""The settings of the web server that the browser tests start."""

from mqconsole.settings import *  # noqa: F403  a settings module extends another this way
from tests import strict_templates

strict_templates.install()
