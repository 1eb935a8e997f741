"""A replayed exception selects the handler of the first run, or else the task pauses."""

import asyncio
import gc
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

import mq9
from mq9.client.replay.classes import UnknownClass, loaded_class
from mq9.client.replay.stored_errors import restored_error, stored_error
from mq9.common.files.exact_json import LongFloat
from mq9.testing import ScriptError, simulate
from tests.support.real_time import pause_for

pytestmark = pytest.mark.anyio
Release = Callable[..., list[Any]]


@pytest.fixture
def release() -> Iterator[Release]:
    """Replaces the modules of a shop by these, each with one exception class: `module:Class`."""
    modules: list[str] = []

    def replace(*names: str) -> list[Any]:
        while modules:
            for kind in vars(sys.modules.pop(modules.pop())).values():
                if isinstance(kind, type):  # another process would not have it
                    kind.__name__ = kind.__qualname__ = "Unloaded"
        classes = []
        for module, _, name in (each.partition(":") for each in names):
            sys.modules[module] = ModuleType(module)
            classes.append(type(name, (OSError,), {"__module__": module}))
            setattr(sys.modules[module], name, classes[-1])
            modules.append(module)
        return classes

    yield replace
    replace()


def row_of(failure: Exception) -> dict[str, Any]:
    return json.loads(json.dumps(stored_error(failure)))


@pytest.mark.parametrize("others", [[], ["shipping:Declined"]], ids=["alone", "namesake"])
def test_moved_class_is_found(release: Release, others: list[str]) -> None:
    row = row_of(release("billing:Declined", *others)[0]("no funds"))
    moved = release("payments:Declined", *others)[0]
    assert type(restored_error(row)) is moved


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (["billing:Declined"], ["billing:Refused"]),
        (["billing:Declined", "shipping:Declined"], ["shipping:Declined"]),
        (["billing:Declined"], ["cards:Declined", "shipping:Declined"]),
        (["billing:BadZipFile"], []),
    ],
    ids=["renamed", "removed", "ambiguous", "of a library"],
)
def test_no_other_class_replaces_it(release: Release, before: list[str], after: list[str]) -> None:
    failure = release(*before)[0]("no funds")
    rows = [row_of(failure), row_of(ExceptionGroup("branches", [failure]))]
    release(*after)
    for row in rows:
        with pytest.raises(UnknownClass, match="billing:"):
            restored_error(row)


async def test_renamed_class_pauses_the_task(release: Release) -> None:
    classes, handlers = release("billing:Declined"), []

    def charge() -> None:
        raise classes[0]("no funds")

    async def function(_: None, task: mq9.RunningTask) -> None:
        try:
            await task.step("charge", charge)
        except classes[0]:
            handlers.append("declined")
        except OSError:
            handlers.append("network")
        classes[:] = release("billing:Refused")
        await task.sleep("night", 3600)

    with pytest.raises(ScriptError, match=r"paused.*billing:Declined is gone"):
        await simulate(function)
    assert handlers == ["declined"]


@pytest.mark.slow
def test_class_inside_a_step_keeps_all_its_bases() -> None:
    def step() -> Exception:
        class BusyError(TimeoutError, ValueError):
            pass

        return BusyError("later")

    row = row_of(step())
    gc.collect()
    failure = restored_error(row)
    assert (type(failure).__name__, str(failure)) == ("BusyError", "later")
    assert isinstance(failure, TimeoutError)
    assert isinstance(failure, ValueError)


def test_class_that_a_library_builds_keeps_its_base() -> None:
    row = {"type": "json.decoder:NoSuchKey", "bases": ["builtins:OSError"], "message": "text"}
    assert isinstance(restored_error(row), OSError)
    with pytest.raises(UnknownClass):
        restored_error(row | {"global": True})


@pytest.mark.slow
async def test_timeout_with_a_cancellation_as_its_cause_replays() -> None:
    async def fetch() -> None:
        await asyncio.wait_for(pause_for(3600), 0.001)

    async def report(_: str, task: mq9.RunningTask) -> str:
        try:
            await task.step("fetch", fetch)
        except TimeoutError:
            await task.sleep("cool down", 3600)
            return "timed out"
        return "fetched"

    assert (await simulate(report, "go")).result == "timed out"


def test_journal_imports_no_module(tmp_path: Path) -> None:
    (tmp_path / "migrate.py").write_text("raise SystemExit(1)")
    program = """
import sys
from mq9.client.replay.stored_errors import restored_error

assert "ftplib" not in sys.modules
row = {"bases": ["builtins:OSError"], "message": "text"}
failure = restored_error(row | {"type": "ftplib:error_temp"})
assert (type(failure).__name__, "ftplib" in sys.modules) == ("error_temp", False)
assert isinstance(restored_error(row | {"type": "xml.sax._exceptions:SAXException"}), OSError)
assert "xml.sax" not in sys.modules
assert isinstance(restored_error(row | {"type": "migrate:Failed", "global": True}), OSError)
"""
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


@pytest.mark.parametrize(
    ("failure", "module"),
    [
        (mq9.TaskFailed("no funds"), "mq9.client.task"),
        (mq9.RetryLater(5), "mq9.client.running_task"),
    ],
)
def test_error_of_mq9_with_an_earlier_module(failure: Exception, module: str) -> None:
    kind = type(failure)
    row = json.dumps(stored_error(failure)).replace(f"{kind.__module__}:", f"{module}:")
    assert type(restored_error(json.loads(row))) is kind


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("mq9.client.content.Content", mq9.Content),
        ("mq9.client.message:Mailbox", mq9.Mailbox),
        ("mq9.exact_json.LongFloat", LongFloat),
    ],
)
def test_type_of_mq9_with_an_earlier_module(name: str, kind: type) -> None:
    assert loaded_class(name) is kind


@pytest.mark.parametrize(
    "name", ["shop.content.Content", "mq9.cli.gone.Content", "mq9.client.gone.Outer.Content"]
)
def test_namesake_is_no_moved_class_of_mq9(name: str) -> None:
    with pytest.raises(LookupError):
        loaded_class(name)
