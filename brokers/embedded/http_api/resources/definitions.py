"""Export and import of definitions (https://www.rabbitmq.com/docs/definitions)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from email import message_from_bytes, policy
from typing import Any, Final
from urllib.parse import quote

from brokers.embedded.engine import PRODUCT_FIELDS, RABBITMQ_VERSION
from brokers.embedded.engine.control import api
from brokers.embedded.engine.control.definitions import (
    EXPORT_FIELDS,
    GLOBAL_PARAMETERS,
    NAME_FIELDS,
    SECTIONS,
    Definitions,
    Item,
    is_section,
    items_of,
    without_link_resources,
)
from brokers.embedded.engine.control.rabbitmq_sessions import convert_sessions, is_own_export
from brokers.embedded.http_api.errors import bad_request
from brokers.embedded.http_api.listing import Document
from brokers.embedded.http_api.messages import MAX_JSON_VALUES, NO_CONTENT, Request, Response
from brokers.embedded.http_api.resources.parameters import global_parameters
from brokers.embedded.http_api.resources.vhosts import find_vhost, grant_all_permissions, vhost_metadata
from brokers.embedded.http_api.routing import Routes

routes = Routes()

IMPORT_BATCH_SIZE: Final = 100
"""Items per control call. The node commits them one by one, and must finish before the call times out."""
MIN_BYTES_PER_VALUE: Final = 8
"""The lowest plausible size per JSON value or line of large definitions. It limits their number."""
MAX_FORM_FIELDS: Final = 100
MAX_REPORTED_ITEMS: Final = 20
VHOST_SECTIONS: Final = ("policies", "exchanges", "queues", "bindings", "parameters")
"""The sections of the definitions of a single virtual host, in dependency order."""
_PRODUCT: Final = {
    "rabbit_version": RABBITMQ_VERSION,
    "rabbitmq_version": RABBITMQ_VERSION,
    **PRODUCT_FIELDS,
}


@routes.add("GET", "definitions", "administrator")
@routes.add("GET", "all-configuration", "administrator")
def export_definitions(request: Request) -> Response:
    """Export the definitions of the cluster, including password hashes and the passwords of links."""
    name = request.cluster.call(api.GetClusterInfo()).name
    stored = [section for section in SECTIONS if section not in ("vhosts", GLOBAL_PARAMETERS)]
    sections = _export(request, stored)
    vhosts = [
        {
            "name": row.name,
            "description": row.description,
            "tags": row.tags,
            "metadata": vhost_metadata(row),
        }
        for row in request.cluster.call(api.ListVhosts())
    ]
    return _download(
        request,
        {
            "rabbitmq_definition_format": "cluster",
            "original_cluster_name": name,
            "explanation": f"Definitions of cluster '{name}'",
            "vhosts": vhosts,
            GLOBAL_PARAMETERS: global_parameters(request),
            **sections,
        },
    )


@routes.add("GET", "definitions/{vhost}", "administrator", "any")
def export_vhost_definitions(request: Request, vhost: str) -> Response:
    """Export the definitions of one virtual host, without its name in the items."""
    if not request.has_vhost(vhost):
        raise bad_request("vhost_not_found")
    row = find_vhost(request, vhost)
    sections = {
        section: [_without_vhost(row) for row in rows if Item(section, row).vhost == vhost]
        for section, rows in _export(request, VHOST_SECTIONS).items()
    }
    return _download(
        request,
        {
            "rabbitmq_definition_format": "single_virtual_host",
            "original_vhost_name": vhost,
            "explanation": f"Definitions of virtual host '{vhost}'",
            "metadata": vhost_metadata(row),
            "description": row.description,
            "limits": row.limits or [],  # Erlang encodes an empty table as a list.
            **sections,
        },
    )


@routes.add("POST", "definitions", "administrator", body="large")
@routes.add("POST", "all-configuration", "administrator", body="large")
def import_definitions(request: Request) -> Response:
    """Import definitions from a JSON body, or from the field `file` of a multipart form."""
    sections, origin = _read_sections(request, SECTIONS)
    existing = {row.name for row in request.cluster.call(api.ListVhosts())}
    imported = {item.name for item in items_of(sections, "vhosts") if item.has_valid_key}
    _check_vhosts(sections, existing | imported)
    failures = _import(request, {"vhosts": sections.pop("vhosts")})
    # Before the file's own permissions, which take precedence.
    for row in request.cluster.call(api.ListVhosts()):
        if row.name in imported - existing:
            grant_all_permissions(request, row.name)
    # The importing user comes last, because a new password or tag ends the authority of this request.
    users = items_of(sections, "users")
    own_user = [user.row for user in users if user.name == request.user.name]
    other_users = [user.row for user in users if user.name != request.user.name]
    failures += _import(request, {**sections, "users": other_users}, origin)
    failures += _import(request, {"users": own_user})
    return _import_response(failures)


@routes.add("POST", "definitions/{vhost}", "administrator", body="large")
def import_vhost_definitions(request: Request, vhost: str) -> Response:
    """Import parameters, policies, exchanges, queues and bindings into one virtual host."""
    sections, origin = _read_sections(request, VHOST_SECTIONS)
    sections = {section: [{**item, "vhost": vhost} for item in items] for section, items in sections.items()}
    return _import_response(_import(request, sections, origin))


def _export(request: Request, sections: Sequence[str]) -> Definitions:
    return without_link_resources(
        request.cluster.call(api.ListDefinitions(sections, with_link_passwords=True))
    )


def _without_vhost(item: Document) -> Document:
    return {key: value for key, value in item.items() if key != "vhost"}


def _download(request: Request, document: Document) -> Response:
    filename = request.query.get("download")
    headers = {"content-disposition": f"attachment; filename={quote(filename, safe='@')}"} if filename else {}
    return Response({**_PRODUCT, **document}, headers=headers)


def _read_sections(request: Request, names: Iterable[str]) -> tuple[dict[str, list[Document]], Document]:
    """Return the sections ``names`` of the uploaded document, and the fields that identify it as an export."""
    content_type = request.http.headers.get("content-type", "")
    if content_type.lower().startswith("multipart/form-data"):
        request = replace(
            request, http=replace(request.http, body=_uploaded_file(content_type, request.http.body))
        )
    document = request.json(_max_values(request.http.body))
    sections: dict[str, Any] = {name: document.get(name) or [] for name in names}
    for name, items in sections.items():
        if not is_section(items):
            raise bad_request(f"The section {name!r} of the definitions must be a list of objects")
    origin = {field: str(document[field])[:50] for field in EXPORT_FIELDS if field in document}
    return sections, origin | (PRODUCT_FIELDS if is_own_export(document) else {})


def _max_values(body: bytes) -> int:
    return max(MAX_JSON_VALUES, len(body) // MIN_BYTES_PER_VALUE)


def _uploaded_file(content_type: str, body: bytes) -> bytes:
    for newline in (b"\r", b"\n"):
        if body.count(newline + b"--") > MAX_FORM_FIELDS or body.count(newline) > _max_values(body):
            raise bad_request("The form has too many fields or lines; send the definitions as a JSON body")
    form = message_from_bytes(f"Content-Type: {content_type}\r\n\r\n".encode() + body, policy=policy.HTTP)
    for part in form.walk():
        is_file = part.get_param("name", header="content-disposition") == "file"
        if is_file and isinstance(content := part.get_payload(decode=True), bytes):
            return content
    raise bad_request("The form has no field named 'file' with the definitions")


def _check_vhosts(sections: Definitions, known_vhosts: set[str]) -> None:
    """Raise ``ApiError`` 400, before anything is changed, if an item belongs to no known virtual host."""
    for item in items_of(sections, *(name for name, section in SECTIONS.items() if "vhost" in section.key)):
        if not item.has_vhost:
            raise bad_request(
                f"{_label(item)} has no 'vhost'. Import the definitions of a single virtual host "
                "with POST /api/definitions/{vhost}."
            )
        if item.vhost not in known_vhosts:
            raise bad_request(f'Please create virtual host "{item.vhost}" prior to importing definitions.')


def _import(request: Request, sections: Definitions, origin: Document | None = None) -> list[str]:
    """Import the sections in order, and return a description of each item that the node rejected."""
    failures = []
    # A batch of bindings does not show which of RabbitMQ's MQTT sessions are persistent.
    if not is_own_export(origin or {}):
        sections = convert_sessions(
            sections, lambda: items_of(request.cluster.call(api.ListDefinitions(["queues"])))
        )
    for section, items in sections.items():
        for first in range(0, len(items), IMPORT_BATCH_SIZE):
            batch = items[first : first + IMPORT_BATCH_SIZE]
            result = request.change(
                api.ImportDefinitions(definitions={section: batch, **(origin or {})}, overwrite=True)
            )
            failures += [
                f"{_label(Item(section, batch[index]))}: {reason}" for _, index, reason in result.rejected
            ]
    return failures


def _label(item: Item) -> str:
    fields = ", ".join(f"{name} {item.row[name]!r:.200}" for name in NAME_FIELDS if name in item.row)
    return f"{item.section} ({fields})"


def _import_response(failures: list[str]) -> Response:
    if failures:
        summary = f"Could not import {len(failures)} of the definitions. All others were imported."
        raise bad_request("\n".join([summary, *failures[:MAX_REPORTED_ITEMS]]))
    return NO_CONTENT
