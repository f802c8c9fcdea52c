"""The base class and the field types of the operations' parameter models.

Each operation declares its inputs once, as a pydantic model. Validation, dialogs, command-line options and the API
schema are derived from that model.
"""

from __future__ import annotations

from collections.abc import Mapping, Sized
from dataclasses import dataclass
from types import NoneType
from typing import Annotated, Any, Final, Literal, Protocol, Self, TypeVar, get_args

from pydantic import (
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    GetCoreSchemaHandler,
    GetJsonSchemaHandler,
    PlainSerializer,
    SecretStr,
    ValidationError,
    ValidationInfo,
    model_validator,
)
from pydantic.fields import FieldInfo
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema, PydanticCustomError, PydanticOmit, core_schema

from brokers.text.translatable import gettext_noop

MAX_NAME_LENGTH: Final = 255
MAX_LIST_LENGTH: Final = 1000
_TRUSTED: Final = "trusted"
"""The validation context for values that come from the console itself and not from a request."""

RiskType = Literal["loss", "reordering", "alteration", "duplication", "delay", "access"]


@dataclass(frozen=True, slots=True)
class Length:
    """Limits the length of a string or a list in a request. Trusted values are exempt.

    Pydantic's ``max_length`` is not used because it rejects lone surrogates, which represent the bytes of AMQP
    names that are not valid UTF-8.
    """

    maximum: int
    minimum: int = 0

    def __get_pydantic_core_schema__(self, source: object, handler: GetCoreSchemaHandler) -> CoreSchema:
        return core_schema.with_info_after_validator_function(self._check, handler(source))

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        json_schema = handler(schema)
        unit = "Items" if json_schema.get("type") == "array" else "Length"
        minimum = {f"min{unit}": self.minimum} if self.minimum else {}
        return {**json_schema, **minimum, f"max{unit}": self.maximum}

    def _check(self, value: Sized, info: ValidationInfo) -> Sized:
        if not is_trusted(info) and not self.minimum <= len(value) <= self.maximum:
            raise PydanticCustomError(
                "length",
                "Length should be between {minimum} and {maximum}",
                {"minimum": self.minimum, "maximum": self.maximum},
            )
        return value


class _InternalMarker:
    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        raise PydanticOmit


_INTERNAL: Final = _InternalMarker()


def _wrap_secret(value: object, info: ValidationInfo) -> object:
    if isinstance(value, bool) and is_trusted(info):
        return SecretStr("") if value else None  # A stored operation records only whether there was a secret.
    if isinstance(value, str):
        return SecretStr(value) if value else None
    return value


# Pydantic does not add the metadata of an alias that a ``type`` statement defines to the field.
T = TypeVar("T")
Internal = Annotated[T, _INTERNAL]
"""A field that a plan resolves or that trusted code sets. Requests cannot set it, and the API schema omits it."""
Name = Annotated[str, Length(MAX_NAME_LENGTH)]
Names = Annotated[list[Name], Length(MAX_LIST_LENGTH)]
NonNegativeInt = Annotated[int, Field(ge=0)]
Positions = Annotated[list[NonNegativeInt], Length(MAX_LIST_LENGTH)]
QueueKeys = Annotated[list[Annotated[list[str], Length(2, minimum=2)]], Length(MAX_LIST_LENGTH)]
JsonObject = dict[str, Any]
Secret = Annotated[
    Annotated[SecretStr, Length(MAX_NAME_LENGTH)] | None,
    BeforeValidator(_wrap_secret),
    PlainSerializer(lambda secret: secret is not None, return_type=bool),
]
"""A value that exists only in memory. It is serialized as a boolean that indicates whether it was given."""
LongSecret = Annotated[
    Annotated[SecretStr, Length(16_384)] | None,
    BeforeValidator(_wrap_secret),
    PlainSerializer(lambda secret: secret is not None, return_type=bool),
]


class Parameters(BaseModel):
    """The parameters of an operation."""

    # Field names are keys of ``Operation.params``, so renaming a field requires a data migration.

    model_config = ConfigDict(extra="forbid", frozen=True, hide_input_in_errors=True, defer_build=True)

    accept_risks: list[RiskType] = Field(default=[], description="Accept the plan's risks of these types.")
    confirmed_risks: Internal[list[str] | None] = Field(default=None, description="IDs of the plan's risks.")
    is_confined: Internal[bool] = Field(
        default=False, description="True if messages may be sent only to the queues that were authorized."
    )

    @model_validator(mode="before")
    @classmethod
    def _check_keys(cls, data: object, info: ValidationInfo) -> object:
        """Reject internal fields in requests, and treat null as omitted for fields that are not nullable."""
        if not isinstance(data, Mapping):
            return data
        if not is_trusted(info) and (unknown := data.keys() - cls.public_fields().keys()):
            raise PydanticCustomError(
                "unknown", "Unknown parameter {name}", {"name": f"{min(unknown)!a:.60}"}
            )
        defaulted = {
            name
            for name, field in cls.model_fields.items()
            if not field.is_required() and NoneType not in get_args(field.annotation)
        }
        return {name: value for name, value in data.items() if value is not None or name not in defaulted}

    @classmethod
    def public_fields(cls) -> dict[str, FieldInfo]:
        """Return the fields that the API, the command line and forms can set."""
        return {name: field for name, field in cls.model_fields.items() if _INTERNAL not in field.metadata}

    @classmethod
    def secret_fields(cls) -> list[str]:
        """Return the names of the fields of type ``Secret``."""
        return [name for name, field in cls.model_fields.items() if _contains(field.annotation, SecretStr)]

    @classmethod
    def load(cls, values: Mapping[str, Any] | Parameters) -> Self:
        """Build the model from trusted values, such as a stored operation. Raises ``ValidationError``.

        Internal fields are accepted. Unknown keys are ignored, because another release may have stored them.
        """
        if isinstance(values, cls):
            return values
        known = {name: value for name, value in dict(values).items() if name in cls.model_fields}
        return cls.model_validate(known, context=_TRUSTED)

    def replace(self, **changes: object) -> Self:
        """Return a validated copy with ``changes``, which may include internal fields."""
        current = {name: getattr(self, name) for name in self.model_fields_set}
        return self.model_validate(current | changes, context=_TRUSTED)

    def as_json(self) -> dict[str, Any]:
        """Return the value of ``Operation.params``: all public fields, and the internal fields that are set."""
        # All fields hold JSON types already. Pydantic's JSON mode would corrupt lone surrogates in keys.
        return self.public_values() | self.model_dump(include=self.model_fields_set)

    def public_values(self) -> dict[str, Any]:
        """Return the values of the operation's own public fields, by name."""
        return self.model_dump(include=self.public_fields().keys() - {"accept_risks"})

    def reveal_secret(self) -> str:
        """Return the value of the secret field, or an empty string if there is none."""
        secrets = (getattr(self, name) for name in self.secret_fields())
        return next((secret.get_secret_value() for secret in secrets if secret), "")

    @property
    def is_search(self) -> bool:
        """True if messages are selected by content. Even the number of matches then discloses message content."""
        return False


class VHostParameters(Parameters):
    vhost: Name = Field(title=gettext_noop("Virtual host"), description="Name of the virtual host.")


class QueueParameters(VHostParameters):
    name: Name = Field(title=gettext_noop("Name"), description="Name of the queue.")


class NodeParameters(Parameters):
    node: Name = Field(description="Name of the node.")


class ClusterParameters(Parameters):
    """The parameters of an operation whose run needs the cluster's database row."""

    cluster: Internal[str] = Field(default="", description="Slug of the cluster.")


class HasParameterModel[P: Parameters](Protocol):
    parameter_model: type[P]


def is_trusted(info: ValidationInfo) -> bool:
    """Return whether a validator's values come from the console itself, and not from a request."""
    return bool(info.context == _TRUSTED)


def parse_parameters[P: Parameters](kind: HasParameterModel[P], raw: Mapping[str, Any]) -> P:
    """Validate the parameters of an API request or a command.

    Raises ``ValueError`` with the path of the first invalid parameter. The message never contains its value.
    """
    try:
        return kind.parameter_model.model_validate(raw, strict=True)
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        path = ".".join(map(str, ("params", *first["loc"])))
        raise ValueError(f"{path:.100}: {first['msg']:.200}") from None


def _contains(annotation: object, expected: type) -> bool:
    return annotation is expected or any(_contains(argument, expected) for argument in get_args(annotation))
