"""Reads HTML forms into the parameter models of operations, and derives dialog inputs from those models."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from django.http import QueryDict
from django.utils.translation import gettext as _
from pydantic import SecretStr, TypeAdapter, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from brokers.framework.operations.parameters import Parameters
from brokers.framework.ui.form_values import MAX_WHOLE_NUMBER
from brokers.text.json_input import load_json

Widget = Literal["checkbox", "hidden", "number", "password", "select", "text"]


@dataclass(frozen=True, slots=True)
class Input:
    """The context of one input in ``operations/_input.html``."""

    name: str
    widget: Widget
    label: str
    hint: str
    value: str
    is_required: bool
    choices: Collection[Any]
    attributes: Mapping[str, int]
    """The HTML attributes for the bounds of the field."""


def read_form(
    model: type[Parameters], form: QueryDict, exclude: Collection[str] = (), verbatim: Collection[str] = ()
) -> dict[str, Any]:
    """Return the values of the public fields of ``model`` in ``form``. Raises a translated ``ValueError``.

    An empty input is omitted, so that the field's default applies. An absent checkbox is False. The inputs in
    ``verbatim`` keep their surrounding whitespace, and count as a value even if they are empty.
    """
    values = {}
    for name, field in model.public_fields().items():
        if name in exclude:
            continue
        value = form.get(name) if name in verbatim else _submitted_value(name, field, form)
        if value is not None:
            try:
                values[name] = TypeAdapter(field.rebuild_annotation()).validate_python(value)
            except ValidationError as error:
                raise ValueError(_describe(_label(name, field), error.errors()[0])) from None
            if isinstance(values[name], int) and abs(values[name]) > MAX_WHOLE_NUMBER:
                raise ValueError(_("%(field)s: enter a valid value.") % {"field": _label(name, field)})
    return values


def build_parameters[P: Parameters](model: type[P], values: Mapping[str, Any]) -> P:
    """Build ``model`` from the values that a view has collected. Raises a translated ``ValueError``."""
    try:
        return model.load(values)
    except ValidationError as error:
        first = error.errors()[0]
        name = str(first["loc"][0])
        raise ValueError(_describe(_label(name, model.model_fields[name]), first)) from None


def inputs_of(
    model: type[Parameters],
    names: Iterable[str],
    values: Mapping[str, Any],
    *,
    hidden: Collection[str] = (),
    optional: Collection[str] = (),
    choices: Mapping[str, Collection[Any]] | None = None,
) -> list[Input]:
    """Return the HTML form inputs for the fields ``names`` of a parameter model.

    ``optional`` inputs may be left empty even if the model requires the field. ``choices`` are the options that the
    model does not define.
    """
    inputs = []
    for name in names:
        field = model.model_fields[name]
        value_type = _value_type(field)
        schema = TypeAdapter(field.rebuild_annotation()).json_schema()
        schema = schema.get("anyOf", [schema])[0]
        options = (choices or {}).get(name, schema.get("enum", ()))
        widgets: dict[object, Widget] = {bool: "checkbox", int: "number", SecretStr: "password"}
        is_select = bool(options) or name in (choices or {})
        widget = "hidden" if name in hidden else "select" if is_select else widgets.get(value_type, "text")
        bounds = {"min": "minimum", "max": "maximum", "maxlength": "maxLength"}
        default = "" if field.is_required() or not field.default else field.default
        inputs.append(
            Input(
                name,
                widget,
                _label(name, field),
                _(field.description) if field.description else "",
                "" if value_type is SecretStr else str(values.get(name, default)),
                field.is_required() and name not in optional,
                options,
                {attribute: schema[key] for attribute, key in bounds.items() if key in schema},
            )
        )
    return inputs


def _submitted_value(name: str, field: FieldInfo, form: QueryDict) -> object:
    value_type = _value_type(field)
    text = form.get(name, "")
    if value_type is bool:
        return bool(text.strip())
    if value_type is list:
        return form.getlist(name) or None
    if value_type is SecretStr:
        return text or None
    if value_type is dict and text.strip():
        try:
            return load_json(text)
        except ValueError, RecursionError:
            return text  # Validation reports that this is not an object.
    return text.strip() or None


def _value_type(field: FieldInfo) -> object:
    """Return the class of the field's values, ignoring None, constraints and item types."""
    annotation: object = field.annotation
    while get_origin(annotation) in (Annotated, Union, UnionType):
        annotation = next(argument for argument in get_args(annotation) if argument is not NoneType)
    return get_origin(annotation) or annotation


def _label(name: str, field: FieldInfo) -> str:
    return _(field.title) if field.title else name


def _describe(label: str, error: ErrorDetails) -> str:
    messages = {
        "missing": _("%(field)s: this field is required."),
        "int_parsing": _("%(field)s: enter a whole number."),
        "greater_than_equal": _("%(field)s: enter a number of at least %(ge)s."),
        "less_than_equal": _("%(field)s: enter a number of at most %(le)s."),
        "length": _("%(field)s: the maximum length is %(maximum)s."),
        "literal_error": _("%(field)s: select one of the available options."),
        "dict_type": _("%(field)s: enter a JSON object."),
    }
    message = messages.get(error["type"], _("%(field)s: enter a valid value."))
    return message % {**error.get("ctx", {}), "field": label}
