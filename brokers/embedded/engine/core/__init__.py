"""The broker's logic, as state machines without sockets, files, clocks, threads or randomness of their own.

``engine.node`` drives them from its event loop, and the tests drive them from a deterministic simulation. Each
subpackage defines its terms in its docstring, and ``docs/internals/architecture.md`` has the glossary.
"""
