"""Rules for the tests: no mocks, no patching, no sleeping, and a reason for each skipped test."""

import ast

import pytest

from tests.tidy.sleeps import sleeps
from tests.tidy.sources import Function, Source, imports, python

NAME_LENGTH_MAX = 60
PERMITTED_SLEEPS = (
    "tests/support/real_time.py",
    "sdk/conformance/replay/interpreter.py",  # a program that imports nothing but mq9
)


def _tests() -> list[Source]:
    return [
        source for source in python("tests", "sdk") if not source.path.startswith("tests/tidy/")
    ]


def _calls() -> list[tuple[str, str]]:
    """(where, called name as written) of every call in every test file."""
    return [
        (f"{source.path}:{node.lineno}", ast.unparse(node.func))
        for source in _tests()
        for node in source.nodes
        if isinstance(node, ast.Call)
    ]


def test_names_are_short() -> None:
    """A test name states subject, condition and result. The docstring explains the rest."""
    names = [
        node.name for source in _tests() for node in source.nodes if isinstance(node, Function)
    ]
    assert not [name for name in names if name.startswith("test_") and len(name) > NAME_LENGTH_MAX]


def test_no_mocks() -> None:
    mocks = [
        f"{source.path}:{line} {module}"
        for source in _tests()
        for line, module in imports(source)
        if module.partition(".")[0] in ("mock", "pytest_mock", "unittest")
    ]
    assert not mocks


def test_no_sleeping() -> None:
    """A test waits for an event with a deadline, or controls the clock. See PERMITTED_SLEEPS."""
    assert not [
        f"{source.path}:{line}"
        for source in _tests()
        if source.path not in PERMITTED_SLEEPS
        for line in sleeps(source.nodes)
    ]


@pytest.mark.parametrize(
    "code",
    [
        "time.sleep(1)",
        "from time import sleep as nap",
        "task.step('work', asyncio.sleep, 1)",
        "threading.Event().wait(1.2)",
        "Queue().get(timeout=1)",
        "asyncio.to_thread(Event().wait, 1)",
        "select.select([], [], [], 1)",
        "asyncio.wait_for(asyncio.Event().wait(), 1)",
        "asyncio.wait([loop.create_future()], timeout=1)",
        "async with asyncio.timeout(1): await asyncio.Future()",
        "with anyio.move_on_after(1): await anyio.Event().wait()",
        "def test():\n never = Event()\n never.wait(1)",
        "def test():\n idle = loop.create_future()\n asyncio.wait({idle}, timeout=1)",
    ],
)
def test_sleep_is_found(code: str) -> None:
    assert sleeps(tuple(ast.walk(ast.parse(code))))


@pytest.mark.parametrize(
    "code",
    [
        "task.sleep('night', 1)",
        "asyncio.Event().wait()",
        "select.select([pipe], [], [], 1)",
        "asyncio.wait([running], timeout=1)",
        "def test():\n done = Event()\n start(done.set)\n done.wait(1)",
    ],
)
def test_wait_is_no_sleep(code: str) -> None:
    assert not sleeps(tuple(ast.walk(ast.parse(code))))


def test_no_patching() -> None:
    """monkeypatch changes the environment, the working directory or the import path, but no attributes."""
    assert not [
        where for where, call in _calls() if call in ("monkeypatch.setattr", "monkeypatch.delattr")
    ]


def test_skips_give_a_reason() -> None:
    marks = ("pytest.mark.skipif", "pytest.mark.skip", "pytest.mark.xfail")
    bare = [
        f"{source.path}:{node.lineno}"
        for source in _tests()
        for node in source.nodes
        if isinstance(node, ast.Call)
        and (
            (
                ast.unparse(node.func) in marks
                and not any(keyword.arg == "reason" for keyword in node.keywords)
            )
            or (ast.unparse(node.func) == "pytest.skip" and not (node.args or node.keywords))
        )
    ]
    assert not bare
