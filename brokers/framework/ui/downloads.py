"""Streaming downloads. They use constant memory, and browsers never render them inline."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterable, Iterator
from itertools import islice

from asgiref.sync import sync_to_async
from django.core.handlers.asgi import ASGIRequest
from django.http import HttpRequest, HttpResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase

from brokers.adapters.interfaces.cluster import Cluster
from brokers.adapters.interfaces.messages import Message, body_of
from brokers.domain.content import SourceKey

OCTET_STREAM = "application/octet-stream"
LINES_PER_CHUNK = 500


def body_download(request: HttpRequest, cluster: Cluster, queue: SourceKey, row: Message) -> HttpResponseBase:
    """Return a message's full body as a download, fetching it again if ``row`` is truncated."""
    name = f"{queue[1]}-{row['position']}.bin"
    if not row["truncated"]:
        return HttpResponse(body_of(row), content_type=OCTET_STREAM, headers=_attachment_headers(name))
    chunks = cluster.messages().body(queue, row["position"])
    return streaming_download(request, chunks, name, row["payload_bytes"])


def streaming_download(
    request: HttpRequest, chunks: Iterator[bytes], name: str, size: int, content_type: str = OCTET_STREAM
) -> StreamingHttpResponse:
    """Stream ``size`` bytes. Content-Length lets the browser detect an incomplete download."""
    # Under ASGI a plain iterator would be read to its end before the first byte goes out.
    content = _iterate_in_thread(chunks) if isinstance(request, ASGIRequest) else chunks
    headers = {**_attachment_headers(name), "Content-Length": str(size)}
    return StreamingHttpResponse(content, content_type=content_type, headers=headers)


def lines_download(request: HttpRequest, lines: Iterable[str], name: str) -> StreamingHttpResponse:
    """Stream CSV or JSON Lines, depending on the extension of ``name``."""
    content_type = "text/csv; charset=utf-8" if name.endswith(".csv") else "application/x-ndjson"
    remaining = iter(lines)
    chunks = iter(lambda: "".join(islice(remaining, LINES_PER_CHUNK)).encode(), b"")
    content = _iterate_in_thread(chunks) if isinstance(request, ASGIRequest) else chunks
    return StreamingHttpResponse(content, content_type=content_type, headers=_attachment_headers(name))


def _attachment_headers(name: str) -> dict[str, str]:
    safe_name = re.sub(r"[^A-Za-z0-9._-]", "_", name)[-100:]
    return {"Content-Disposition": f'attachment; filename="{safe_name}"', "X-Content-Type-Options": "nosniff"}


async def _iterate_in_thread(chunks: Iterator[bytes]) -> AsyncIterator[bytes]:
    def next_chunk() -> bytes:
        return next(chunks, b"")

    while chunk := await sync_to_async(next_chunk)():
        yield chunk
