"""Nothing becomes public by accident: the manual has each public name, setting and flag.

A Python name that is only for other modules of mq9 gets an underscore, or is listed in
scripts/internal_names.py.
"""

import ast
import re
from enum import Enum
from functools import cache

import pytest

import mq9
from scripts import surface
from scripts.docs_site import DOCS, api_entry
from scripts.internal_names import internal_names
from tests.tidy.sources import python

FOR_USERS = ("start", "build", "connect", "run", "reference")
CODE = re.compile(r"```.*?```|`[^`]+`", re.DOTALL)
CLASSES = sorted(
    {each for name in mq9.__all__ if isinstance(each := getattr(mq9, name), type)}, key=str
)


@cache
def _code_in_manual() -> str:
    """Prose does not count, because many names are everyday words too."""
    pages = (page for folder in FOR_USERS for page in (DOCS / folder).glob("*.md"))
    return "\n".join(code for page in pages for code in CODE.findall(page.read_text()))


@cache
def _assigned() -> dict[tuple[str, str], set[str]]:
    """The attributes that methods give to `self`, by module and class. `dir` of a class lacks them."""
    return {
        (source.module, kind.name): {
            node.attr
            for node in ast.walk(kind)
            if isinstance(node, ast.Attribute)
            and isinstance(node.ctx, ast.Store)
            and ast.unparse(node.value) == "self"
        }
        for source in python("mq9")
        for kind in source.tree.body
        if isinstance(kind, ast.ClassDef)
    }


def _names(kind: type) -> set[str]:
    """The names without an underscore that mq9 adds to those of Python's own classes."""
    own = [base for base in kind.__mro__ if base.__module__.startswith("mq9.")]
    inherited = {name for base in kind.__mro__ if base not in own for name in dir(base)}
    if issubclass(kind, Enum):  # the manual has their values
        return set()
    assigned = {name for base in own for name in _assigned()[base.__module__, base.__name__]}
    return {name for name in {*dir(kind), *assigned} - inherited if not name.startswith("_")}


def test_manual_has_each_public_name() -> None:
    words = set(re.findall(r"\w+", _code_in_manual()))
    assert not [
        f"{kind.__name__}.{name}"
        for kind in CLASSES
        for name in sorted(_names(kind) - internal_names(kind) - words)
    ]


def test_internal_names_exist() -> None:
    assert not [(kind, name) for kind in CLASSES for name in internal_names(kind) - _names(kind)]


def test_site_and_surface_omit_internal_names() -> None:
    entry = api_entry("mq9.Client")
    assert ('"!^on_loop$"' in entry, "send$" in entry) == (True, False)
    assert "mq9.Client.on_loop" not in surface.FILE.read_text()


def _flags(line: str) -> set[str]:
    """The spellings of the flag or the setting in a line of surface.txt."""
    if setting := re.match(r"setting mq9 \w+ MQ9_(?:META_)?(\w+)=", line):
        return {"--" + setting[1].lower().replace("_", "-")}
    return set(re.findall(r"--[\w-]+", line)) if line.startswith("command ") else set()


def _is_missing(line: str, documented: set[str]) -> bool:
    flags = _flags(line)
    return bool(flags) and flags.isdisjoint(documented)


def test_manual_has_each_setting_and_flag() -> None:
    """`make docs` adds most of them to the tables of the reference, but no hidden or common flag."""
    documented = set(re.findall(r"--[\w-]+", _code_in_manual()))
    lines = surface.FILE.read_text().splitlines()
    assert not [line for line in lines if _is_missing(line, documented)]


@pytest.mark.parametrize(
    "line",
    [
        "command mq9 send --new/-n",
        "setting mq9 server MQ9_NEW_S=1",
        "setting mq9 meta MQ9_META_NEW=''",
    ],
)
def test_missing_flag_is_found(line: str) -> None:
    assert _is_missing(line, {"--port"})
    assert not _is_missing(line, {"--new", "--new-s"})
