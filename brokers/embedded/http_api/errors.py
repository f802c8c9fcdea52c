"""Errors in the format of RabbitMQ's management API: ``{"error": ..., "reason": ...}``."""

from __future__ import annotations

from http import HTTPStatus

from brokers.embedded.engine.control import protocol
from brokers.embedded.engine.control.protocol import ControlError


class ApiError(Exception):
    """A failed request. ``error`` and ``reason`` become the fields of the response body."""

    def __init__(self, status: HTTPStatus, error: str, reason: str) -> None:
        super().__init__(reason)
        self.status = status
        self.error = error
        self.reason = reason


def bad_request(reason: str) -> ApiError:
    return ApiError(HTTPStatus.BAD_REQUEST, "bad_request", reason)


def not_found(reason: str = "Not Found") -> ApiError:
    return ApiError(HTTPStatus.NOT_FOUND, "Object Not Found", reason)


def missing_resource(reason: str) -> ApiError:
    """Return status 404 in the form that RabbitMQ uses when a PUT or POST depends on a missing resource."""
    return ApiError(HTTPStatus.NOT_FOUND, "not_found", reason)


def not_authorized(reason: str) -> ApiError:
    """Return status 401, which RabbitMQ also uses for a user who is authenticated but not permitted."""
    return ApiError(HTTPStatus.UNAUTHORIZED, "not_authorised", reason)


def from_control_error(error: ControlError) -> ApiError:
    """Return the HTTP error for a failed control call."""
    match error.code:
        case protocol.NOT_FOUND:
            return not_found()
        case protocol.BAD_PARAMS | protocol.CONFLICT:
            return bad_request(error.text)
        case protocol.ACCESS_REFUSED:
            return not_authorized(error.text)
        case protocol.INTERNAL:
            return ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, "internal_server_error", error.text)
        case _:
            return ApiError(HTTPStatus.SERVICE_UNAVAILABLE, "service_unavailable", error.text)
