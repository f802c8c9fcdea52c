"""The API's error format, the mapping from exceptions to status codes, and the JSON body parser."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Final

from django.core.exceptions import PermissionDenied, RequestDataTooBig
from django.http import Http404, HttpRequest, HttpResponse, JsonResponse
from ninja.errors import HttpError, ValidationError
from ninja.parser import Parser
from pydantic import Field

from brokers.domain.errors import ClusterError, ClusterUnavailable, NotFound, TemporarilyUnavailable
from brokers.framework.permissions.authorization import AccessDenied
from brokers.text.json_input import load_json
from mqconsole.accounts.throttle import MINUTE_S
from mqconsole.api.base import BEARER_CHALLENGE, ApiError, ResponseSchema

MAX_BODY_BYTES: Final = 256 * 1024
MAX_BODY_DEPTH: Final = 100
MAX_REPORTED_ERRORS: Final = 5
HANDLED_EXCEPTIONS: Final[tuple[type[Exception], ...]] = (
    ApiError,
    ClusterError,
    Http404,
    HttpError,
    PermissionDenied,
    RequestDataTooBig,
    ValidationError,
)


class ErrorDetail(ResponseSchema):
    code: str = Field(description="Stable identifier of the error, such as `insufficient-scope`.")
    message: str = Field(description="Explanation in English. The wording can change between releases.")


class ErrorResponse(ResponseSchema):
    error: ErrorDetail


class JsonObjectParser(Parser):
    """Accept only a JSON object of at most ``MAX_BODY_BYTES`` as a request body."""

    def parse_body(self, request: HttpRequest) -> dict[str, Any]:
        if request.content_type != "application/json":
            raise _unsupported_media_type()
        if len(request.body) > MAX_BODY_BYTES:
            raise _too_large()
        try:
            data = load_json(request.body)
            _check_storable(data)
        except (ValueError, RecursionError) as error:
            raise ApiError(
                400, "invalid-json", f"The request body is not valid JSON: {error!s:.100}"
            ) from None
        if not isinstance(data, dict):
            raise _not_an_object()
        return data


def error_response(request: HttpRequest, exception: Exception | type[Exception]) -> HttpResponse:
    """Return the JSON response for one of ``HANDLED_EXCEPTIONS``."""
    error = _as_api_error(request, exception)
    body = ErrorResponse(error=ErrorDetail(code=error.code, message=str(error)))
    response = JsonResponse(body.model_dump(), status=error.status)
    if error.status == 401:
        response["WWW-Authenticate"] = BEARER_CHALLENGE
    if error.status == 429:
        response["Retry-After"] = str(MINUTE_S)
    return response


def _as_api_error(request: HttpRequest, exception: object) -> ApiError:
    match exception:
        case ApiError():
            return exception
        case HttpError(__cause__=ApiError() as cause):  # django-ninja wraps every exception from the parser.
            return cause
        case RequestDataTooBig():
            return _too_large()
        case ValidationError():
            return _validation_error(request, exception.errors)
        case Http404() | NotFound():
            return ApiError(404, "not-found", str(exception) or "Not found.")
        case AccessDenied():
            return ApiError(403, "permission-denied", str(exception))
        case PermissionDenied():
            return ApiError(
                403,
                "permission-denied",
                "The token's owner lacks the permission for this action or these queues.",
            )
        case ClusterUnavailable() | TemporarilyUnavailable():
            return ApiError(503, "cluster-unavailable", str(exception))
        case ClusterError():
            return ApiError(409, "cluster-error", str(exception))
        case _:
            return ApiError(400, "bad-request", str(exception))


def _validation_error(request: HttpRequest, errors: Sequence[Mapping[str, Any]]) -> ApiError:
    """Describe the invalid fields without repeating their values, which may be secrets."""
    descriptions = []
    for error in errors[:MAX_REPORTED_ERRORS]:
        source, *path = error["loc"]
        if source == "body":
            path = path[1:]  # The first element is the name of the view's argument.
        descriptions.append(f"{'.'.join(map(str, path)) or source:.100}: {error['msg']}")
    message = "; ".join(descriptions)
    if any(error["loc"][0] != "body" for error in errors):
        return ApiError(400, "invalid-parameter", message)
    if not request.body:  # django-ninja does not call the parser for an empty body.
        return _not_an_object() if request.content_type == "application/json" else _unsupported_media_type()
    return ApiError(422, "validation-error", message)


def _unsupported_media_type() -> ApiError:
    return ApiError(415, "unsupported-media-type", "Send JSON with 'Content-Type: application/json'.")


def _too_large() -> ApiError:
    return ApiError(413, "request-too-large", f"The request body exceeds {MAX_BODY_BYTES:,} bytes.")


def _not_an_object() -> ApiError:
    return ApiError(400, "invalid-json", "The request body must be a JSON object.")


def _check_storable(value: object, max_depth: int = MAX_BODY_DEPTH) -> None:
    """Raise ``ValueError`` for a JSON value that Python can parse, but that a later output would fail on."""
    if isinstance(value, dict | list):
        if not max_depth:
            raise ValueError("the value is nested too deeply")
        for item in (*value, *value.values()) if isinstance(value, dict) else value:
            _check_storable(item, max_depth - 1)
    elif isinstance(value, str):
        value.encode("utf-8", "surrogateescape")  # Other lone surrogates stand for no byte.
    elif isinstance(value, float) and not math.isfinite(value):
        raise ValueError(f"{value} is not a finite number")
