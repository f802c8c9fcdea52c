"""Generates the schema from the source code."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import Enum
from functools import cache
from hashlib import sha256
from importlib import import_module
from types import ModuleType, UnionType
from typing import (
    Annotated,
    Any,
    Final,
    Literal,
    NotRequired,
    Required,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

import msgspec

from brokers.embedded.engine.cluster_format import FIRST_FORMAT
from brokers.embedded.engine.control import api
from brokers.embedded.engine.core.formats import DeclaredField, Since, get_fields, get_since_format
from brokers.embedded.engine.core.queue import entries
from brokers.embedded.supervisor.child import PROJECT_ROOT
from compile_engine import COMPILED_MODULES
from tests.schema import sources
from tests.schema.samples import encode_samples

_LIMIT_NAME: Final = re.compile(r"(^|_)(MAX|MIN|DEFAULT)_|_(BYTES|S|MS|TICKS|ATTEMPTS|SIZE)$")
"""Matches the constants that tune the product and appear in no data."""
_ENCODER_CALL: Final = re.compile(
    r"\b(json\.dumps?|(json|msgpack)\.(encode|Encoder)|to_compact_json|pickle\.dumps?)\("
)
_STRUCT_IMPORT: Final = re.compile(r"^(import|from) struct\b", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Item:
    """One line of the schema: a type, or a field, value, constant or layout of its owner."""

    shape: str
    declared_format: int | None = None
    """The format that the code names. None if it cannot name one, as for a constant."""
    is_required: bool = False
    """True for a field without which its owner cannot be decoded, or that older readers reject."""
    is_informational: bool = False
    """True for a row that is only displayed, and for its fields."""


Key = tuple[str, str]
"""The owner, which is a type or a module, and the name within it. The name is empty for the type itself."""
Schema = dict[Key, Item]


def shorten(name: str) -> str:
    return re.sub(r"^brokers\.(embedded\.(engine\.)?)?", "", name)


def _name_of(cls: type) -> str:
    return shorten(f"{cls.__module__}.{cls.__qualname__}")


def _list_fields(cls: type) -> tuple[DeclaredField, ...]:
    if not is_typeddict(cls):
        return get_fields(cls)
    fields = []
    for name, annotation in get_type_hints(cls, include_extras=True).items():
        # With postponed annotations, ``__required_keys__`` reflects only ``total``.
        origin = get_origin(annotation)
        is_required = origin is Required or (
            origin is not NotRequired and name in vars(cls)["__required_keys__"]
        )
        inner = get_args(annotation)[0] if origin in (Required, NotRequired) else annotation
        since = get_since_format(inner)
        fields.append(DeclaredField(name, inner, msgspec.NODEFAULT if is_required else ..., since))
    return tuple(fields)


def _describe_default(field: DeclaredField) -> str:
    default = field.default
    if default is msgspec.NODEFAULT:
        return ""
    if (
        default is ... or default is msgspec.UNSET or field.name == "format"
    ):  # The default of a format is the release's.
        return ", optional"
    if isinstance(default, Enum):
        return f" = {default.value!r}"
    if inner_fields := _list_fields(type(default)):
        values = {inner.name: getattr(default, inner.name) for inner in inner_fields}
        changed = [f"{f.name}={values[f.name]!r}" for f in inner_fields if values[f.name] != f.default]
        return f" = {type(default).__name__}({', '.join(changed)})"
    if isinstance(default, set | frozenset):
        return f" = {sorted(default, key=repr)}"
    if isinstance(default, list | tuple):
        return f" = {list(default)}"
    return f" = {default!r}"


def _overrides(command: type, method: str) -> bool:
    return getattr(command, method) not in (getattr(api.Command, method), getattr(api.EntityCommand, method))


class TypeDescriber:
    """Adds types, and all types that they contain, to ``schema``."""

    def __init__(self) -> None:
        self.schema: Schema = {}

    def add(self, annotation: Any, since: int = FIRST_FORMAT, *, is_result: bool = False) -> None:
        self._describe(annotation, ("", ""), since, is_result)

    def _describe(self, annotation: Any, key: Key, since: int, is_result: bool) -> str:
        """Return the shape of ``annotation``. Values that it permits become items of their own, below ``key``."""
        origin = get_origin(annotation)
        arguments = get_args(annotation)
        if origin is Annotated:
            limits = [
                repr(marker).removeprefix("msgspec.")
                for marker in arguments[1:]
                if isinstance(marker, msgspec.Meta)
            ]
            shape = self._describe(arguments[0], key, since, is_result)
            for marker in arguments[1:]:
                if isinstance(marker, Since):
                    self._add_values(key, marker.values, max(since, marker.format))
            return " ".join([shape, *limits])
        if origin is Literal:
            self._add_values(key, arguments, since)
            return "literal"
        if isinstance(annotation, type) and issubclass(annotation, Enum):
            self._add_values(key, annotation, since)
        if origin in (Union, UnionType):
            shapes = set()
            for member in arguments:
                if member is msgspec.UnsetType:
                    continue  # It stands for the absence of the field.
                shape = self._describe(member, key, since, is_result)
                if (
                    key[0]
                    and (tag := getattr(getattr(member, "__struct_config__", None), "tag", None)) is not None
                ):
                    self.schema[key[0], f"{key[1]}={tag!r}"] = Item(
                        shape, self.schema[shape, ""].declared_format
                    )
                    shape = "tagged"
                shapes.add(shape)
            return " | ".join(sorted(shapes))
        if origin is not None:
            name = self._describe(origin, key, since, is_result)
            shapes_in_order = [self._describe(argument, key, since, is_result) for argument in arguments]
            if origin is tuple and ... not in arguments:
                return f"({', '.join(shapes_in_order)})"
            # The containers that have the same encoding have the same name.
            name = "map" if name in ("dict", "Mapping") else name
            name = "list" if name in ("tuple", "Sequence", "Collection", "set", "frozenset") else name
            return f"{name}[{', '.join(shape for shape in shapes_in_order if shape != 'Ellipsis')}]"
        if isinstance(annotation, type) and annotation.__module__.startswith(("brokers.", "tests.")):
            return self._add_class(annotation, since, is_result)
        return "None" if annotation is type(None) else str(getattr(annotation, "__name__", annotation))

    def _add_values(self, key: Key, values: Iterable[object], since: int) -> None:
        for value in values if key[0] else ():
            encoded = value.value if isinstance(value, Enum) else value
            self.schema[key[0], f"{key[1]}={encoded!r}"] = Item("value", since)

    def _add_class(self, cls: type, since: int, is_result: bool) -> str:
        owner = _name_of(cls)
        since = max(since, getattr(cls, "SINCE_FORMAT", 0))
        is_informational = is_result and cls.__module__.endswith("rows")
        if (known := self.schema.get((owner, ""))) is not None:
            # A type is as old, and as strict, as its oldest and its strictest use.
            since = min(since, known.declared_format or since)
            is_informational &= known.is_informational
            if (since, is_informational) == (known.declared_format, known.is_informational):
                return owner
        if issubclass(cls, Enum):
            self.schema[owner, ""] = Item("enum", since)
            self.schema |= {(owner, f"={member.value!r}"): Item(member.name) for member in cls}
            return owner

        config = getattr(cls, "__struct_config__", None)
        is_closed = issubclass(cls, tuple) or bool(config and config.forbid_unknown_fields)
        is_positional = issubclass(cls, tuple) or bool(config and config.array_like)
        traits = ["array" if is_positional else "object"]
        traits += ["rejects unknown fields"] if is_closed else []
        traits += [f"{config.tag_field} {config.tag!r}"] if config and config.tag is not None else []
        if issubclass(cls, api.Command) and hasattr(cls, "method"):
            traits.append(f"method {cls.method}")
            traits += ["first field flattened"] if issubclass(cls, api.EntityCommand) else []
            traits += [f"custom {name}" for name in ("to_params", "encode_result") if _overrides(cls, name)]
        self.schema[owner, ""] = Item(", ".join(traits), since, is_informational=is_informational)
        fields = _list_fields(cls)
        names = getattr(cls, "__struct_encode_fields__", [field.name for field in fields])
        has_rows = is_result or cls in sources.ROW_CARRIERS
        can_omit = bool(config and config.omit_defaults and not is_positional)
        for position, (name, field) in enumerate(zip(names, fields, strict=True)):
            if (
                cls is not api.Command
                and issubclass(cls, api.Command)
                and name in api.Command.__struct_fields__
            ):
                continue
            key = (owner, name)
            field_since = max(since, field.since_format)
            self.schema[key] = Item("")  # The field precedes its values.
            shape = self._describe(field.annotation, key, field_since, is_informational or has_rows)
            self.schema[key] = Item(
                (f"#{position} " if is_positional else "") + shape + _describe_default(field),
                field_since,
                field.default is msgspec.NODEFAULT or (is_closed and not can_omit),
                is_informational,
            )
        if issubclass(cls, api.Command) and hasattr(cls, "method"):
            key = owner, "->"
            self.schema[key] = Item(self._describe(cls.result_type, key, since, True), since)
        return owner


@cache
def read_sources() -> dict[str, tuple[str, str]]:
    """Return the full name and the source code of each module in ``PACKAGES``, by its short name."""
    modules = {}
    for path in sorted(
        path for package in sources.PACKAGES for path in (PROJECT_ROOT / package).rglob("*.py")
    ):
        if not path.name.startswith("__"):
            name = ".".join(path.relative_to(PROJECT_ROOT).with_suffix("").parts)
            modules[shorten(name)] = name, path.read_text()
    return modules


def _is_within(module: str, prefixes: Iterable[str]) -> bool:
    return any(f"{module}.".startswith(f"{prefix}.") for prefix in prefixes)


def _is_outside(module: str) -> bool:
    return any(_is_within(module, prefixes) for prefixes in sources.OUTSIDE_THE_SCHEMA.values())


def _list_classes() -> Iterator[type]:
    for name, _ in read_sources().values():
        for value in list(vars(import_module(name)).values()):
            # ``isinstance`` would evaluate Django's lazy objects.
            if issubclass(type(value), type) and value.__module__ == name:
                yield value


def _is_code(value: object) -> bool:
    """Return whether a constant is a number or a word, as opposed to a text for people."""
    return type(value) in (int, bytes) or (type(value) is str and bool(re.fullmatch(r"[\w.-]+", value)))


def describe_layouts(owner: str, module: ModuleType, source: str) -> Schema:
    """Return the ``struct`` layouts in ``source``, and the module's kinds and flags."""
    schema: Schema = {}
    tree = ast.parse(source)
    named_calls = set()
    for statement in tree.body:
        if not isinstance(statement, ast.Assign | ast.AnnAssign):
            continue
        targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
        for name in (
            node.id for target in targets for node in ast.walk(target) if isinstance(node, ast.Name)
        ):
            value = getattr(module, name, None)
            layout = getattr(getattr(value, "__self__", value), "format", None)
            if isinstance(layout, str):
                schema[owner, name] = Item(f"layout {layout}")
                named_calls |= set(ast.walk(statement))
            elif _is_code(value) and name.isupper() and not _LIMIT_NAME.search(name):
                schema[owner, name] = Item(repr(value))
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and node not in named_calls and node.args:
            text = re.sub(r"\{.*?\}", "{n}", ast.unparse(node.args[0]).lstrip("f").strip("'"))
            if re.search(r"(pack|pack_from|Struct)$", ast.unparse(node.func)) and text.startswith(
                (">", "<", "!")
            ):
                schema[owner, text] = Item("layout")
    return schema


def _describe_json_keys(module: str, path: str) -> Schema:
    scope: ast.AST = ast.parse(read_sources()[module][1])
    for name in filter(None, path.split(".")):
        scope = next(node for node in ast.iter_child_nodes(scope) if getattr(node, "name", "") == name)
    keys: list[ast.expr | None] = []
    if isinstance(scope, ast.ClassDef) and "Struct" in map(ast.unparse, scope.bases):
        fields = [node for node in scope.body if isinstance(node, ast.AnnAssign)]
        keys += [ast.Constant(ast.unparse(field.target)) for field in fields]
    for node in ast.walk(scope):
        if isinstance(node, ast.Dict):
            keys += node.keys
        elif isinstance(node, ast.Subscript):
            keys.append(node.slice)
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "get":
            keys += node.args[:1]
        elif isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.In | ast.NotIn):
            keys.append(node.left)
    names = sorted(
        repr(key.value) for key in keys if isinstance(key, ast.Constant) and type(key.value) is str
    )
    return {(f"{module}.{path}".rstrip("."), name): Item("key") for name in names}


@cache
def describe_product() -> Schema:
    describer = TypeDescriber()
    classes = list(_list_classes())
    for root in (*sources.ROOT_TYPES, *(cls for cls in classes if hasattr(cls, "SINCE_FORMAT"))):
        describer.add(root)
    for cls in classes:
        # Many results are declared as plain ``Row``.
        is_row = re.fullmatch(r"control\.\w*rows", shorten(cls.__module__)) and _list_fields(cls)
        if is_row and (_name_of(cls), "") not in describer.schema:
            describer.add(cls, is_result=True)
    for module, (name, source) in read_sources().items():
        if module in sources.CONSTANT_MODULES or (_STRUCT_IMPORT.search(source) and not _is_outside(module)):
            describer.schema |= describe_layouts(module, import_module(name), source)
            for cls in classes:
                if cls.__module__ == name and issubclass(cls, Enum):
                    describer.add(cls)
    schema = describer.schema
    for module, paths in sources.JSON_BUILDERS.items():
        for path in paths:
            schema |= _describe_json_keys(module, path)
    for kind, since in entries.SINCE_FORMATS.items():
        schema["queue entry kinds", str(kind)] = Item("kind", since)
    for name, data in encode_samples().items():
        schema["encoded samples", name] = Item(
            data.hex() if len(data) <= 40 else f"sha256 {sha256(data).hexdigest()[:16]}"
        )
    return schema


def find_undescribed(schema: Schema) -> list[str]:
    """Return the types and modules that seem to be encoded, although the schema does not have them."""
    owners = {owner for owner, _ in schema}
    problems = [
        f"{_name_of(cls)} is a Struct or a TypedDict that no described type contains"
        for cls in _list_classes()
        if (issubclass(cls, msgspec.Struct) or is_typeddict(cls))
        and not (_name_of(cls) in owners or _is_outside(shorten(cls.__module__)) or cls.__subclasses__())
    ]
    problems += [
        f"the queue entry kind {name} is not in SINCE_FORMATS"
        for (owner, name), item in schema.items()
        if owner == "core.queue.entries"
        and item.shape.isdigit()
        and not re.search("_(FLAG|MASK|OFFSET|PREFIX)$", name)
        if int(item.shape) not in entries.SINCE_FORMATS
    ]
    # mypyc removes ``Annotated`` from the annotations, so ``check_format`` would miss the field.
    problems += [
        f"{module} is compiled, and cannot use Since"
        for module, (name, source) in read_sources().items()
        if name in COMPILED_MODULES and "Since(" in source
    ]
    described = (*sources.DESCRIBED_ENCODERS, *sources.JSON_BUILDERS)
    return problems + [
        f"{module} calls an encoder"
        for module, (_, source) in read_sources().items()
        if _ENCODER_CALL.search(source) and not (_is_within(module, described) or _is_outside(module))
    ]
