"""Django admin for message schemas. A schema is pasted or uploaded, and validated before it is saved."""

from __future__ import annotations

from typing import Any, Final

from django import forms
from django.contrib import admin
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy as lazy

from brokers.models import MessageSchema
from brokers.text.bodies.message_body import Schema, validate_schema

MAX_SCHEMA_BYTES: Final = 512 * 1024


class MessageSchemaForm(forms.ModelForm):
    """Accept a schema as text or as a file. If both are empty, the stored schema is kept."""

    text = forms.CharField(
        label=lazy("Schema"),
        required=False,
        max_length=MAX_SCHEMA_BYTES,
        widget=forms.Textarea,
        help_text=lazy("Avro: paste the JSON schema here, or upload it as a file."),
    )
    file = forms.FileField(
        label=lazy("Schema file"),
        required=False,
        help_text=lazy("Protobuf: the output of protoc --include_imports --descriptor_set_out=FILE."),
    )

    class Meta:
        model = MessageSchema
        fields = ("format", "content_type", "queues", "message_type")

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.instance.format == MessageSchema.Format.AVRO:
            self.initial["text"] = bytes(self.instance.definition).decode()

    def clean(self) -> dict[str, Any]:
        cleaned = super().clean() or self.cleaned_data
        if not cleaned.get("content_type") and not cleaned.get("queues"):
            raise forms.ValidationError(
                _("Enter a content type or a queue pattern that the schema applies to.")
            )
        file = cleaned.get("file")
        if file is not None and file.size > MAX_SCHEMA_BYTES:
            raise forms.ValidationError(_("The file is larger than %d KiB.") % (MAX_SCHEMA_BYTES // 1024))
        definition = file.read() if file is not None else cleaned.get("text", "").encode()
        definition = definition or bytes(self.instance.definition)
        if not definition:
            raise forms.ValidationError(_("Paste the schema or upload a schema file."))
        try:
            validate_schema(Schema(cleaned.get("format", ""), definition, cleaned.get("message_type", "")))
        except ValueError as error:
            raise forms.ValidationError(str(error)) from error
        self.instance.definition = definition
        return cleaned


@admin.register(MessageSchema)
class MessageSchemaAdmin(admin.ModelAdmin):
    """The schemas that decode message bodies. The first matching schema is used."""

    form = MessageSchemaForm
    list_display = ("format", "message_type", "content_type", "queues")
