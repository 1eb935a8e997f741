"""The names of the package `mq9`, and the modules that `import mq9` loads."""

import annotationlib
import importlib
import inspect
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import mq9

ROOT = Path(__file__).parents[2]


def _loaded_by(program: str) -> set[str]:
    """The modules that a fresh interpreter has loaded after `program`."""
    program += "\nimport sys; print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=True
    )
    return set(done.stdout.split())


def test_importing_the_package_loads_no_other_module() -> None:
    heavy = {"asyncio", "msgspec", "nats", "mq9.client.client", "mq9.errors", "click"}
    assert not heavy & _loaded_by("import mq9; mq9.__version__")
    assert "nats" not in _loaded_by("from mq9 import Mq9Error, Message, Priority")


@pytest.mark.parametrize("name", mq9.__all__)
def test_every_public_name_is_importable(name: str) -> None:
    assert getattr(mq9, name) is getattr(importlib.import_module("mq9"), name)
    assert name in dir(mq9)


def test_unknown_name_raises_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'nonsense'"):
        mq9.nonsense  # noqa: B018


def test_version_matches_the_distribution() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert mq9.__version__ == project["version"]


def test_package_has_the_marker_for_type_information() -> None:
    assert (ROOT / "mq9" / "py.typed").is_file()


@pytest.mark.parametrize("name", mq9.__all__)
def test_annotations_can_be_read(name: str) -> None:
    """Libraries read them, and Python evaluates them at that moment."""
    value = getattr(mq9, name)
    owners = [each for each in getattr(value, "__mro__", [value]) if callable(each)]
    methods = [each for _, each in inspect.getmembers_static(value, inspect.isfunction)]
    for each in (*owners, *(each for each in methods if not each.__name__.startswith("_"))):
        hints = annotationlib.get_annotations(each, format=annotationlib.Format.FORWARDREF)
        assert "ForwardRef" not in repr(hints), each
