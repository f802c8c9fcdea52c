"""Finds constructs that pass mypy but behave differently when mypyc compiles them.

The rules read the syntax tree and match classes by name. They do not infer types.

See docs/design/performance.md#rules-for-compiled-code.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator, Mapping
from graphlib import CycleError, TopologicalSorter

Finding = tuple[ast.stmt | ast.expr, str]
Function = ast.FunctionDef | ast.AsyncFunctionDef

# mypyc turns the first three into loops that stop early. The others read all items anyway.
GENERATOR_CONSUMERS = re.compile(
    "any|all|next|sum|min|max|sorted|tuple|list|set|frozenset|dict|bytes|deque|join|extend|update|fromkeys"
)
NON_NATIVE_BASES = {"NamedTuple", "TypedDict", "Enum", "IntEnum", "Protocol"}
SAFE_BASES = NON_NATIVE_BASES | {"Generic", "dict", "Exception", "LookupError"}
UNSUPPORTED_NAMES = {"KW_ONLY", "InitVar", "cached_property", "__dict__", "__weakref__", "vars", "locals"}
VALUE_TYPE = re.compile(r"(int|float|tuple\[[^.]*\])( \| None)?")
PICKLING_MODULES = ("management.reading.process", "management.reading.__main__")
"""These pickle the reader's jobs. tests/unit/engine/node/test_scanner.py checks the classes in those."""


def find_problems(compiled: Mapping[str, str], interpreted: Mapping[str, str]) -> list[str]:
    """Return one line for each problem. The arguments map module names to their source code."""
    trees = {module: ast.parse(source) for module, source in {**compiled, **interpreted}.items()}
    native = {
        f"{module}.{node.name}"
        for module in compiled
        for node in trees[module].body
        if isinstance(node, ast.ClassDef) and not NON_NATIVE_BASES & set(map(_name, node.bases))
    }
    # An object that is known by one of these protocols can be an instance of a native class.
    protocols = {
        node.name
        for tree in trees.values()
        for node in tree.body
        if isinstance(node, ast.ClassDef) and "Protocol" in map(ast.unparse, node.bases)
    }
    problems = []
    for module, tree in trees.items():
        classes = {name for name, origin in _origins(module, tree) if origin in native}
        findings = [*_check_uses(tree, classes, protocols, is_compiled=module in compiled)]
        if module.endswith(PICKLING_MODULES):
            findings = [finding for finding in findings if ast.unparse(finding[0]) != "import pickle"]
        if module in compiled:
            findings += [*_check_expressions(tree), *_check_classes(tree, classes | protocols)]
            findings += [*_check_functions(tree), *_check_control_flow(tree)]
        problems += [f"{module}:{node.lineno}: {text}" for node, text in findings]
    return problems


def _name(node: ast.AST) -> str:
    """Return ``b`` for ``b``, ``a.b``, ``b[c]`` and ``b(c)``, or an empty string."""
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case ast.Subscript(value=inner) | ast.Call(func=inner):
            return _name(inner)
    return ""


def _origins(module: str, tree: ast.AST) -> Iterator[tuple[str, str]]:
    """Yield the local and the qualified name of each class and imported name."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            yield node.name, f"{module}.{node.name}"
        elif isinstance(node, ast.ImportFrom):
            yield from ((alias.asname or alias.name, f"{node.module}.{alias.name}") for alias in node.names)


def _check_uses(
    tree: ast.Module, classes: set[str], protocols: set[str], *, is_compiled: bool
) -> Iterator[Finding]:
    for node in ast.walk(tree):
        match node:
            case ast.ClassDef(bases=bases) if not is_compiled and classes & set(map(_name, bases)):
                yield node, "compiled code does not recognize an interpreted subclass; compile this module"
            case ast.Subscript(slice=types) if _name(node).startswith("Weak"):
                target = types.elts["Value" in _name(node)] if isinstance(types, ast.Tuple) else types
                if (classes | protocols) & set(map(_name, ast.walk(target))):
                    yield node, "a native object has no weak references; remove the entry explicitly"
            case ast.ImportFrom(module="weakref", names=names) if all(
                n.name.startswith("Weak") for n in names
            ):
                pass
            case (
                ast.ImportFrom(module="copy" | "pickle" | "weakref")
                | ast.Import(names=[ast.alias("copy" | "pickle" | "weakref")])
            ):
                yield node, "native objects cannot be copied, pickled or weakly referenced"
            case ast.Call(func=ast.Name("cast"), args=[target, _]):
                if ast.unparse(target).strip("'") in {"bytes", "str", "int", "float", "bool", *classes}:
                    yield node, "compiled code checks this type despite the cast; declare the real type"


def _check_expressions(tree: ast.Module) -> Iterator[Finding]:
    for node in ast.walk(tree):
        is_consumer = isinstance(node, ast.Starred) or (
            isinstance(node, ast.Call) and GENERATOR_CONSUMERS.fullmatch(_name(node))
        )
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.GeneratorExp) and not is_consumer:
                yield child, "this generator expression becomes a list; use a generator function or a list"
        if isinstance(node, ast.Name | ast.Attribute) and _name(node) in UNSUPPORTED_NAMES:
            yield node, f"{_name(node)} is not supported in compiled code"
        if isinstance(node, ast.For):
            mutators = {f"{ast.unparse(node.iter)}.{method}" for method in ("add", "discard", "remove")}
            if mutators & _callees(node):
                yield node, "compiled code does not detect a set that changes during iteration; copy it first"


def _variables(nodes: Iterable[ast.AST], context: type[ast.expr_context]) -> set[str]:
    return {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, context)}


def _loop_operands(node: ast.expr) -> Iterator[ast.expr]:
    """Yield the parts of a loop's iterable that compiled code reads again in each iteration."""
    match node:
        case ast.Call(ast.Name("range"), [stop] | [_, stop, *_]):
            yield stop
        case ast.Call(ast.Name("enumerate" | "reversed" | "zip"), arguments):
            for argument in arguments:
                yield from _loop_operands(argument)
        case ast.Call(ast.Attribute(mapping, "items" | "keys" | "values")):
            yield mapping
        case _:
            yield node


def _check_control_flow(tree: ast.Module) -> Iterator[Finding]:
    for node in ast.walk(tree):
        match node:
            case ast.For(iter=iterable):
                assigned = _variables(ast.walk(node), ast.Store)
                for name in _variables(_loop_operands(iterable), ast.Load) & assigned:
                    yield node, f"assigning {name} changes the running loop; use another variable"
            case ast.BinOp() | ast.Call() | ast.Compare() | ast.List() | ast.Tuple():
                operands = list(ast.iter_child_nodes(node))
                for index, operand in enumerate(operands):
                    targets = [part.target for part in ast.walk(operand) if isinstance(part, ast.NamedExpr)]
                    for name in _variables(operands[:index], ast.Load) & _variables(targets, ast.Store):
                        yield node, f"assigning {name} changes an earlier operand; use another variable"
            case ast.Await(ast.Call(args=arguments) as call) if _name(call) == "gather":
                if not any(isinstance(argument, ast.Starred) for argument in arguments):
                    yield node, "gather is declared to return a tuple, but returns a list; pass *tasks"
            case ast.FunctionDef() if "contextmanager" not in map(_name, node.decorator_list):
                for block in ast.walk(node):
                    has_cleanup = isinstance(block, ast.With) or getattr(block, "finalbody", None)
                    if has_cleanup and any(isinstance(n, ast.Yield | ast.YieldFrom) for n in ast.walk(block)):
                        yield node, "an abandoned generator skips its cleanup; clean up in the caller"


def _check_classes(tree: ast.Module, known_bases: set[str]) -> Iterator[Finding]:
    undefined = {
        name
        for node in tree.body
        if isinstance(node, ast.If | ast.ClassDef)
        for name, _ in _origins("", node)
    }
    for node in tree.body:
        if not isinstance(node, ast.ClassDef):
            continue
        bases = set(map(_name, node.bases))
        for base in bases - SAFE_BASES - known_bases:
            yield node, f"the base class {base} is not known to work; move the class to an interpreted module"
        methods = {member.name for member in node.body if isinstance(member, Function)}
        if "__len__" in methods and "__bool__" not in methods:
            yield node, "an empty instance is true if its type is optional; define __bool__"
        has_fields = "NamedTuple" in bases or "dataclass" in map(_name, node.decorator_list)
        for member in node.body:
            if isinstance(member, ast.Assign) and _name(member.value) in {
                *methods,
                "staticmethod",
                "property",
            }:
                yield member, "a method alias is not bound to the instance; define a method"
            if has_fields and isinstance(member, ast.AnnAssign) and _name(member.annotation) in undefined:
                yield member, "a field whose type is not defined yet crashes the import; write an __init__"
        undefined.discard(node.name)


def _callees(node: ast.AST) -> set[str]:
    return {ast.unparse(call.func) for call in ast.walk(node) if isinstance(call, ast.Call)}


def _value_names(scope: ast.AST) -> Iterator[str]:
    """Yield the variables that are declared with a type that compiled code stores without an object."""
    for node in ast.walk(scope):
        if (
            isinstance(node, ast.arg | ast.AnnAssign)
            and node.annotation
            and VALUE_TYPE.fullmatch(ast.unparse(node.annotation))
        ):
            yield node.arg if isinstance(node, ast.arg) else ast.unparse(node.target)
        elif isinstance(node, ast.Assign) and isinstance(node.value, ast.Tuple):
            yield from map(ast.unparse, node.targets)


def _check_functions(tree: ast.Module) -> Iterator[Finding]:
    scopes: list[ast.Module | ast.ClassDef] = [node for node in tree.body if isinstance(node, ast.ClassDef)]
    scopes.append(tree)
    for scope in scopes:
        prefix = "" if scope is tree else "self."
        functions = {prefix + node.name: node for node in scope.body if isinstance(node, Function)}
        attributes = {name for name in _value_names(scope) if name.startswith("self.")}
        for function in functions.values():
            values = attributes.union(_value_names(function))
            for node in ast.walk(function):
                match node:
                    case ast.Delete([ast.Name(name)]) if name in [arg.arg for arg in function.args.args]:
                        yield node, "del does not release an argument, because the caller holds it"
                    case ast.Compare(left, [ast.Is() | ast.IsNot()], [right]) if not isinstance(
                        right, ast.Constant
                    ):
                        if values & {ast.unparse(left), ast.unparse(right)}:
                            yield node, "numbers and fixed-length tuples have no identity; compare with =="
        # Methods of state machines call each other in cycles that their state bounds.
        calls = {
            name: _callees(node) & ({name} if prefix else set(functions)) for name, node in functions.items()
        }
        try:
            TopologicalSorter(calls).prepare()
        except CycleError as error:
            yield functions[error.args[1][0]], "recursion overflows the C stack without an error; use a loop"
