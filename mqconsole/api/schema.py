"""The OpenAPI document and the interactive documentation page."""

from __future__ import annotations

import json
from typing import Any, Final

from django.http import HttpRequest, HttpResponse
from django.shortcuts import render
from django.urls import get_script_prefix
from django.utils import translation
from django.views.decorators.http import require_safe
from ninja.responses import NinjaJSONEncoder
from pydantic.json_schema import models_json_schema

from brokers.text.json_input import load_json
from mqconsole.api.errors import ErrorResponse
from mqconsole.api.operations import OperationRequest, documented_request_models
from mqconsole.api.root import api

REF_TEMPLATE: Final = "#/components/schemas/{model}"
ERROR_DESCRIPTION: Final = (
    "An error. 400, 413, 415, 422: invalid request; 401: invalid token; 403: missing scope or permission; "
    "404: not found; 405: method not allowed; 409: conflict with the current state; 429: rate limit exceeded; "
    "503: the cluster is unavailable."
)


def openapi_schema() -> dict[str, Any]:
    """Return the OpenAPI 3.1 document as plain JSON data. Django must be set up; no database is needed."""
    with translation.override("en"):
        document = api.get_openapi_schema(path_prefix="")
        document["servers"] = [{"url": f"{get_script_prefix()}api/v1"}]
        _add_operation_requests(document)
        _add_error_responses(document)
        plain: dict[str, Any] = load_json(json.dumps(document, cls=NinjaJSONEncoder))
    return plain


def _add_operation_requests(document: dict[str, Any]) -> None:
    """Replace the generic ``OperationRequest`` schema with one alternative for each operation type."""
    models = documented_request_models()
    refs, definitions = models_json_schema(
        [(model, "validation") for model in models.values()], ref_template=REF_TEMPLATE
    )
    mapping = {name: refs[model, "validation"]["$ref"] for name, model in models.items()}
    schemas = document["components"]["schemas"]
    if duplicates := schemas.keys() & definitions["$defs"].keys():
        raise ValueError(f"Parameter models and API schemas have the same name: {sorted(duplicates)}")
    schemas.update(definitions["$defs"])
    schemas[OperationRequest.__name__] = {
        "title": OperationRequest.__name__,
        "oneOf": [{"$ref": ref} for ref in mapping.values()],
        "discriminator": {"propertyName": "type", "mapping": mapping},
    }


def _add_error_responses(document: dict[str, Any]) -> None:
    refs, definitions = models_json_schema([(ErrorResponse, "serialization")], ref_template=REF_TEMPLATE)
    components = document["components"]
    components["schemas"].update(definitions["$defs"])
    content = {"application/json": {"schema": refs[ErrorResponse, "serialization"]}}
    components["responses"] = {"Error": {"description": ERROR_DESCRIPTION, "content": content}}
    for methods in document["paths"].values():
        for endpoint in methods.values():
            endpoint["responses"]["default"] = {"$ref": "#/components/responses/Error"}


@require_safe
def interactive_docs(request: HttpRequest) -> HttpResponse:
    """Render Swagger UI from django-ninja's bundled files.

    The document is embedded in the page, because ``/api/v1/openapi.json`` needs a token and ignores the session.
    """
    settings = {
        "spec": openapi_schema(),
        "layout": "BaseLayout",
        "deepLinking": True,
        "defaultModelsExpandDepth": 0,
        "validatorUrl": None,  # The default is an external service.
    }
    # The template puts the settings into a <script> element without escaping them.
    context = {
        "api": api,
        "add_csrf": False,
        "swagger_settings": json.dumps(settings).replace("<", "\\u003c"),
    }
    return render(request, "ninja/swagger.html", context)
