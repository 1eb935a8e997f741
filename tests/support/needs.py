"""Gives each test the marks for what it needs, so that nobody must remember them.

    real_cluster, slow      it starts a meta node, or a program that starts one
    slow                    it uses S3, or the client of another project

The source shows what a test needs: the names in the test and its fixtures, and in all helpers that they name. A test
that starts a cluster in another way, such as a script, must have the mark `real_cluster` itself.
"""

import inspect
from collections.abc import Iterator
from functools import cache
from types import CodeType, FunctionType, ModuleType
from typing import Final

import pytest

_CLUSTER: Final = ("real_cluster", "slow")
_SLOW: Final = ("slow",)
# The marks for the users of a helper, a module or a package.
_MARKS: Final = {
    "tests.meta.cluster.MetaCluster": _CLUSTER,
    "tests.support.ports.prepare_cluster": _CLUSTER,
    "tests.deploy.composition.Composition": _CLUSTER,
    "tests.support.s3": _SLOW,
    "tests.support.awkward_s3": _SLOW,
    "tests.interop.programs.prepare": _SLOW,
    "tests.protocols.kafka.clients": _SLOW,
    "confluent_kafka": _SLOW,
    "paho.mqtt.client": _SLOW,
    "pika": _SLOW,
    "aio_pika": _SLOW,
}
# words of a command line
_CLUSTER_COMMANDS: Final = ({"cluster", "up"}, {"--workers"}, {"-m", "tests.mixed"})
_OWN: Final = ("tests.", "sdk.")
_ONLY_WITH_OPTION: Final = "tests.conftest._server"  # it starts a cluster only with --cluster


@pytest.hookimpl(tryfirst=True)  # before pytest selects tests by their marks
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    for item in items:
        for mark in _marks_for(item):
            item.add_marker(mark)


def _marks_for(item: pytest.Function) -> set[str]:
    """The names of the marks."""
    fixtures = [
        each.func
        for definitions in item._fixtureinfo.name2fixturedefs.values()
        for each in definitions
    ]
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    roots = [
        item.function,
        *fixtures,
        *(each for each in parameters if isinstance(each, FunctionType | type)),
    ]
    marks = {mark for root in roots for mark in marks_of(root)}
    if item.get_closest_marker("interop") or item.get_closest_marker("real_cluster"):
        marks.update(_SLOW)
    return marks


@cache
def marks_of(root: object) -> frozenset[str]:
    """The marks for the users of a function or a class."""
    marks: set[str] = set()
    seen, stack = {root}, [root]
    while stack:
        each = stack.pop()
        marks.update(_own_marks(each))
        new = _named_by(each) - seen
        seen |= new
        stack += new
    return frozenset(marks)


def _full_name(each: object) -> str:
    if isinstance(each, ModuleType):
        return each.__name__
    return f"{each.__module__}.{getattr(each, '__qualname__', '')}"


@cache
def _own_marks(each: object) -> tuple[str, ...]:
    name = f"{_full_name(each)}."
    if isinstance(each, FunctionType) and name.startswith(_OWN):
        words = set(_constants_in(each.__code__))
        if any(words >= command for command in _CLUSTER_COMMANDS):
            return _CLUSTER
    return tuple(
        mark for prefix, marks in _MARKS.items() if name.startswith(f"{prefix}.") for mark in marks
    )


@cache
def _named_by(each: object) -> frozenset[object]:
    """The functions, classes and modules that a function or a class of the tests names."""
    if not _full_name(each).startswith(_OWN) or _full_name(each) == _ONLY_WITH_OPTION:
        return frozenset()
    found: list[object] = []
    if isinstance(each, type):
        found = [*each.__bases__, *vars(each).values()]
    elif inspect.isfunction(function := inspect.unwrap(each)):
        names = set(_names_in(function.__code__))
        found = [function.__globals__.get(name) for name in names]
        modules = [module for module in found if isinstance(module, ModuleType)]
        found += [vars(module).get(name) for module in modules for name in names]
    return frozenset(
        other for other in found if isinstance(other, FunctionType | type | ModuleType)
    )


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _constants_in(value: object) -> Iterator[object]:
    if isinstance(value, CodeType | tuple):
        for each in value.co_consts if isinstance(value, CodeType) else value:
            yield from _constants_in(each)
    else:
        yield value
