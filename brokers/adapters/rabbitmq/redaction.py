"""Removal of credentials from the error messages of shovels and federation links."""

from __future__ import annotations

import re
from typing import Final

from brokers.system.secret_url import redact_urls
from brokers.text.client_data import redact_client_data

MAX_ERROR_CHARS: Final = 300
_CONNECTION_PARAMETERS: Final = re.compile(r"(amqp_params_\w+|\{plain,|\{encrypted,|\{plaintext,|password).*")
"""Matches connection parameters in an Erlang crash reason, which can contain the password."""


def redact_error(error: object) -> str:
    """Return an error message of RabbitMQ as one short line without credentials and client data."""
    line = " ".join(str(error or "").split())[: 10 * MAX_ERROR_CHARS]
    line = line.strip('"') if line.startswith('"') and line.endswith('"') else line
    # The cut can be within a URL's password, which only a later "@" identifies.
    line = _CONNECTION_PARAMETERS.sub(lambda rest: rest[1] + ("@…" if "@" in rest[0] else "…"), line)
    return redact_client_data(redact_urls(line, "path"))[:MAX_ERROR_CHARS]
