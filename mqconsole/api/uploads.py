"""The endpoint that receives a message export for the operation ``import-messages``."""

from __future__ import annotations

import shutil
from tempfile import TemporaryFile
from typing import Final

from ninja import Router, Status
from pydantic import Field

from brokers.features.messages import uploads
from mqconsole.api.base import ApiError, ApiRequest, ResponseSchema
from mqconsole.api.operations import RUN_OPERATIONS

FILE_SCHEMA: Final = {"schema": {"type": "string", "format": "binary"}}

router: Final = Router(tags=["Operations"])


class UploadDetail(ResponseSchema):
    upload: str = Field(description="The parameter `upload` of the operation `import-messages`.")
    messages: int
    bytes: int = Field(description="Total size of the message bodies.")


@router.post(
    "/clusters/{slug:cluster}/queues/{name:vhost}/{name:name}/uploads",
    auth=RUN_OPERATIONS,
    response={201: UploadDetail},
    openapi_extra={"requestBody": {"required": True, "content": {"application/octet-stream": FILE_SCHEMA}}},
)
def upload_messages(request: ApiRequest, cluster: str, vhost: str, name: str) -> Status[UploadDetail]:
    """Validate and store a message export, which may be compressed with gzip. Requires the `operate` scope.

    Nothing is published until you start the operation `import-messages` for the same queue.
    """
    with TemporaryFile() as file:
        shutil.copyfileobj(request, file)
        if file.tell() > uploads.MAX_UPLOAD_BYTES:
            raise ApiError(413, "request-too-large", f"The file exceeds {uploads.MAX_UPLOAD_BYTES:,} bytes.")
        file.seek(0)
        try:
            upload = uploads.store_upload(
                request.auth.cluster, (vhost, name), file, uploads.MAX_UNPACKED_UPLOAD_BYTES
            )
        except uploads.InvalidExport as error:
            raise ApiError(422, "validation-error", str(error)) from error
    return Status(201, UploadDetail(upload=upload.name, messages=upload.messages, bytes=upload.bytes))
