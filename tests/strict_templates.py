"""A pytest plugin that fails every test in which one of the project's templates uses an undefined variable.

Django renders such a variable as an empty string, so a typo or a missing context entry goes unnoticed. A template
may still ask whether an optional variable or dictionary key exists, with ``{% if name %}`` or ``name|default:...``.
A missing attribute of an object is an error even there. Fields that a request omits are never an error.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Mapping
from functools import cache
from types import FrameType
from typing import Any, Final

import pytest
from django.forms import BaseForm
from django.http import QueryDict
from django.template.base import FilterExpression, Variable, VariableDoesNotExist
from django.template.context import BaseContext, Context
from django.template.defaultfilters import default, default_if_none
from django.templatetags.i18n import BlockTranslateNode

from mqconsole import paths

MARKER: Final = "undefined template variable"
"""The start of each report. Tests search the logs of web server processes for it."""

reports: list[str] = []


@cache
def install() -> None:
    """Report undefined variables in this process, to ``reports`` and to standard error."""
    resolve_variable = Variable.resolve
    resolve_expression = FilterExpression.resolve
    render_block = BlockTranslateNode.render
    # Expressions nest, because resolving one can render another template.
    active: dict[int, tuple[FilterExpression, bool]] = {}

    def expression(self: FilterExpression, context: Context, ignore_failures: bool = False) -> Any:
        has_default = bool(self.filters) and self.filters[0][0] in (default, default_if_none)
        outer = active.get(id(context))
        active[id(context)] = (self, ignore_failures or has_default)
        try:
            return resolve_expression(self, context, ignore_failures)
        finally:
            if outer is None:
                del active[id(context)]
            else:
                active[id(context)] = outer

    def variable(self: Variable, context: Any) -> Any:
        try:
            return resolve_variable(self, context)
        except VariableDoesNotExist as error:
            current, is_optional = active.get(id(context), (None, False))
            is_subject = current is not None and current.var is self  # Otherwise it is a filter argument.
            container = error.params[1]
            is_allowed = isinstance(container, QueryDict) or (is_optional and _may_lack_keys(container))
            if not (is_subject and is_allowed):
                _report(self.var)
            raise

    def translated_block(self: BlockTranslateNode, context: Context, nested: bool = False) -> str:
        defined = {*self.extra_context, self.countervar}
        for name in self.render_token_list([*self.singular, *(self.plural or ())])[1]:
            if name not in defined and name not in context:
                _report(name)
        return render_block(self, context, nested)

    Variable.resolve = variable  # type: ignore[method-assign]  # Django has no hook for this.
    FilterExpression.resolve = expression  # type: ignore[method-assign]  # likewise
    BlockTranslateNode.render = translated_block  # type: ignore[method-assign]  # likewise


def _may_lack_keys(container: object) -> bool:
    return container is None or isinstance(container, BaseContext | BaseForm | Mapping | list | tuple | str)


def _report(name: object) -> None:
    # A block of a child template is rendered in its parent's context, so only the node knows its file.
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != "render_annotated":
        frame = frame.f_back
    node = frame and frame.f_locals["self"]
    if node and node.origin.name.startswith(str(paths.TEMPLATES_DIR)):
        text = f"{MARKER} {name} in {node.origin.template_name}:{node.token.lineno}"
        if text not in reports:
            reports.append(text)
            print(text, file=sys.stderr, flush=True)


def pytest_configure() -> None:
    install()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Generator[None]:
    """Fail after the test, because live pages catch exceptions that are raised while rendering."""
    try:
        yield
        if reports:
            pytest.fail("\n".join(reports), pytrace=False)
    finally:
        reports.clear()
