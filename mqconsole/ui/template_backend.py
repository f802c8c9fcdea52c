"""A Django template backend that can render text from broker clients.

Bytes that are not valid UTF-8 are held as lone surrogates (PEP 383), which cannot be encoded in a response.
They are rendered as U+FFFD.
"""

from __future__ import annotations

import re
from typing import Any

from django.template.backends.django import DjangoTemplates, Template
from django.utils.safestring import SafeString

_SURROGATES = re.compile("[\ud800-\udfff]")


class Templates(DjangoTemplates):
    def get_template(self, template_name: str) -> Template:
        template = super().get_template(template_name)
        return _Template(template.template, self)


class _Template(Template):
    def render(self, context: Any = None, request: Any = None) -> SafeString:
        return SafeString(_SURROGATES.sub("\ufffd", super().render(context, request)))
