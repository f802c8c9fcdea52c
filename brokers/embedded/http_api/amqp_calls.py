"""Control calls that execute AMQP methods as the request's user, with RabbitMQ's HTTP errors for their failures.

The node reports such a failure with the AMQP reply text, which starts with the name of the reply code.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Any, Final

from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.protocol import NOT_FOUND, OUTCOME_UNKNOWN, ControlError
from brokers.embedded.engine.core.amqp.constants import Reply
from brokers.embedded.http_api.errors import (
    ApiError,
    bad_request,
    from_control_error,
    missing_resource,
    not_authorized,
)
from brokers.embedded.http_api.messages import Request

_ACCESS_REFUSED: Final = "Access refused."
_TEMPORARY_REPLIES: Final = (Reply.CONNECTION_FORCED, Reply.RESOURCE_ERROR, Reply.INTERNAL_ERROR)


def change_topology(request: Request, command: api.Command[Any]) -> None:
    """Declare, delete, purge, bind or unbind. Raises ``ApiError``."""
    try:
        request.change(command)
    except ControlError as error:
        reply, explanation = _parse_rejection(error)
        if reply is Reply.ACCESS_REFUSED:
            raise not_authorized(_ACCESS_REFUSED) from None
        raise bad_request(explanation) from None


def transfer_messages[Result](request: Request, command: api.Command[Result]) -> Result:
    """Call ``publish`` or ``get_messages`` and return the result. Raises ``ApiError``."""
    try:
        return request.change(command)
    except ControlError as error:
        reply, explanation = _parse_rejection(error)
        if reply is Reply.ACCESS_REFUSED and isinstance(command, api.GetMessages):
            raise not_authorized(error.text) from None
        text = explanation if reply is Reply.NOT_IMPLEMENTED else error.text
        raise bad_request(f"{reply.value} {text}") from None


def resource_exists(request: Request, lookup: api.Command[Any]) -> bool:
    """Return whether a queue or exchange exists, by running the control command ``lookup`` that fetches it."""
    try:
        request.cluster.call(lookup)
    except ControlError as error:
        if error.code != NOT_FOUND:
            raise
        return False
    return True


def _parse_rejection(error: ControlError) -> tuple[Reply, str]:
    """Return the reply code and explanation of a rejected AMQP method.

    Raises:
        ApiError: For the failures that all methods report in the same way.
    """
    name, _, explanation = error.text.partition(" - ")
    reply = Reply.__members__.get(name)
    if reply is None or error.code == OUTCOME_UNKNOWN:
        raise from_control_error(error) from None
    if reply is Reply.NOT_ALLOWED:
        raise not_authorized(_ACCESS_REFUSED) from None
    if reply is Reply.NOT_FOUND:
        raise missing_resource(explanation) from None
    if reply in _TEMPORARY_REPLIES:
        raise ApiError(HTTPStatus.SERVICE_UNAVAILABLE, "service_unavailable", explanation) from None
    return reply, explanation
