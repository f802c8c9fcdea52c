"""Django forms and fields for the dialog inputs that do not correspond one to one to an operation's parameters."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, final

from django import forms
from django.utils.translation import gettext as _

from brokers.framework.ui.form_values import MAX_NAME_LENGTH, MAX_WHOLE_NUMBER, parse_whole_number
from brokers.text.json_input import load_json

if TYPE_CHECKING:
    from django_stubs_ext import StrOrPromise


class OperationForm(forms.Form):
    """Converts a dialog's inputs to parameters of its operation. By default, each field is a parameter."""

    def to_params(self) -> dict[str, Any]:
        """Return the parameters for the valid ``cleaned_data``. Raises ``ValueError`` and ``ClusterError``."""
        return self.cleaned_data

    @final
    def params(self) -> dict[str, Any]:
        """Validate the form and return the parameters that it sets. Raises ``ValueError`` and ``ClusterError``."""
        self.require_valid()
        return self.to_params()

    @final
    def require_valid(self) -> None:
        """Raise ``ValueError`` with the first error, which follows its field's label if there is one."""
        if self.is_valid():
            return
        name, errors = next(iter(self.errors.items()))
        field = self.fields.get(name)
        if field is None or not field.label:
            raise ValueError(errors[0])
        raise ValueError(f"{field.label}: {errors[0]}")


class TextField(forms.CharField):
    """Optional text with the max length of a name."""

    def __init__(self, label: StrOrPromise, *, strip: bool = True) -> None:
        super().__init__(label=label, required=False, max_length=MAX_NAME_LENGTH, strip=strip)


class ParsedField(forms.Field):
    """A field whose value is ``parse(text)``. The message of a ``ValueError`` becomes the field's error.

    ``default`` is the initial text, and also that of an input that was not submitted.
    """

    def __init__(
        self, parse: Callable[[str], object], *, default: str = "", label: StrOrPromise | None = None
    ) -> None:
        super().__init__(required=False, initial=default, label=label)
        self._parse = parse

    def to_python(self, value: Any) -> object:
        return self._convert(self.initial if value is None else value)

    def _convert(self, text: str) -> object:
        try:
            return self._parse(text)
        except ValueError as error:
            raise forms.ValidationError(str(error)) from error


class ListField(ParsedField):
    """The distinct values of a repeated input, each converted with ``parse``."""

    widget = forms.MultipleHiddenInput

    def to_python(self, value: Any) -> list[object]:
        return [self._convert(text) for text in dict.fromkeys(value or ())]


class NameField(ParsedField):
    """The required name of a broker resource. ``blank_error`` is the message for a name that is blank."""

    def __init__(
        self, blank_error: StrOrPromise, *, strip: bool = True, label: StrOrPromise | None = None
    ) -> None:
        def parse(text: str) -> str:
            if not text.strip():
                raise ValueError(str(blank_error))
            name = text.strip() if strip else text
            if len(name.encode()) > MAX_NAME_LENGTH:
                raise ValueError(_("A name can have at most %d bytes.") % MAX_NAME_LENGTH)
            return name

        super().__init__(parse, label=label)
        self.required = True


class WholeNumberField(ParsedField):
    """A non-negative integer, or None if the input is empty. Errors refer to it as ``subject``."""

    def __init__(self, subject: StrOrPromise, maximum: int = MAX_WHOLE_NUMBER, *, default: str = "") -> None:
        super().__init__(lambda text: parse_whole_number(text, str(subject), maximum), default=default)


class JsonObjectField(ParsedField):
    """A JSON object, which is empty if the input is empty. Errors refer to it as ``subject``."""

    def __init__(self, subject: StrOrPromise) -> None:
        super().__init__(lambda text: parse_json_object(text, str(subject)))


def parse_json_object(text: str, label: str) -> dict[str, Any]:
    """Parse a JSON object. Return {} for empty text. Raises ``ValueError`` naming ``label``."""
    try:
        parsed = load_json(text.strip() or "{}")
    except (ValueError, RecursionError) as error:
        raise ValueError(
            _("%(field)s: invalid JSON (%(error)s)") % {"field": label, "error": error}
        ) from None
    if not isinstance(parsed, dict):
        raise ValueError(_("%s must be a JSON object") % label)
    return parsed
