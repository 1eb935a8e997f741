"""Each public exception survives `pickle`, with which a process pool returns it."""

import pickle
import pkgutil
import re
from importlib import import_module

import pytest

import mq9.integrations
from mq9.errors import CODES, Mq9Error, error


def public_exceptions(modules: list[str]) -> set[type[BaseException]]:
    found = set()
    for module in map(import_module, modules):
        names = getattr(module, "__all__", None) or [n for n in vars(module) if n[0] != "_"]
        values = [getattr(module, name) for name in names]
        classes = [each for each in values if isinstance(each, type)]
        found |= {
            each
            for each in classes
            if issubclass(each, BaseException) and each.__module__.startswith("mq9.")
        }
    return found


def example_of(kind: type[BaseException]) -> BaseException:
    if issubclass(kind, mq9.TaskFailed):
        return kind("no stock", state="rejected")
    if issubclass(kind, Mq9Error):
        failure = kind("CODE", "a text", status=409)
        failure.retry_after_s, failure.fields = 1.5, {"limit": "subtasks"}
        return failure
    return kind(5, "a text") if issubclass(kind, mq9.RetryLater) else kind("a text")


def check_copy(failure: BaseException) -> None:
    failure.add_note("a note")
    copy = pickle.loads(pickle.dumps(failure))  # noqa: S301  # The test has made the bytes.
    assert (type(copy), str(copy), copy.args) == (type(failure), str(failure), failure.args)
    assert vars(copy) == vars(failure)


def test_exceptions_of_the_client() -> None:
    kinds = public_exceptions(["mq9", "mq9.adapters", "mq9.testing"])
    assert {mq9.RetryLater, mq9.RateLimited} < kinds
    for kind in kinds:
        check_copy(example_of(kind))
    check_copy(mq9.RetryLater(at=1_000_000_000))
    for code in CODES:
        check_copy(mq9.errors.from_reply(code, "a text"))
    check_copy(error("TIMEOUT", seconds=1))


@pytest.mark.slow
def test_exceptions_of_the_integrations() -> None:
    modules = []
    for found in pkgutil.walk_packages(mq9.integrations.__path__, "mq9.integrations."):
        # Importing each framework would take long, and only a few modules define an exception.
        source = found.module_finder.find_spec(found.name).loader.get_source(found.name)  # type: ignore[call-arg,union-attr]  # A folder has a source loader.
        if re.search(r"^class [A-Z]\w*\(.*(Error|Exception|Failed|Later)\b", source, re.MULTILINE):
            modules.append(found.name)
    kinds = public_exceptions(modules)
    assert "ToolFailed" in {kind.__name__ for kind in kinds}
    for kind in kinds:
        check_copy(example_of(kind))
