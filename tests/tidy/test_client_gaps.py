"""The table of gaps in docs/reference/clients.md agrees with the names that the clients export.

The names come from the source, so no client is built. A name counts wherever a client exports it, because a method of Python
can be a function elsewhere. Options and fields have common names, so they count only in their own type.
"""

import re
from dataclasses import fields
from functools import cache
from typing import NamedTuple

import pytest

import mq9
from mq9.testing.crashes import CrashReport
from mq9.testing.script import ScriptOptions
from tests.tidy.sources import ROOT

pytestmark = pytest.mark.slow

REFERENCE = ROOT / "docs" / "reference"


class Sdk(NamedTuple):
    files: str
    export: str  # A pattern. Its last group that matches is a public name.
    types: tuple[str, str, str]  # how the declarations of `MEMBERS` begin


MEMBERS = {
    "StepOptions": {each.name for each in fields(mq9.StepOptions)}
    - {"name", "type"},  # arguments elsewhere
    "ScriptOptions": set(ScriptOptions.__annotations__),
    "CrashReport": {each.name for each in fields(CrashReport)},
}
# A member of Java or C#, or a component of a record.
PUBLIC = r"\bpublic [^=;{]*?(\w+)(?:<[\w, ]+>)?(?:\(|\s+[{=])|^ +[\w.<>]+ (\w+)(?:,|\) \{)?$"
SDKS = {
    "JavaScript": Sdk(
        "js/src/**/*.ts",
        r"^(?:export (?:async )?(?:class|function) |  (?:async |get |readonly |override )*\*?)(\w+)(?:\??[:(<]| \{)",
        ("interface StepOptions", "interface Script", "interface CrashReport"),
    ),
    "Go": Sdk(
        "go/*.go",
        r"^(?:func (?:\(.*?\) )?|type |\t)([A-Z]\w*)",
        ("type StepOptions", "type Script", "type CrashReport"),
    ),
    "Java": Sdk(
        "java/src/main/**/*.java",
        PUBLIC,
        ("class StepOptions", "class Simulation", "record CrashReport"),
    ),
    "Rust": Sdk(
        "rust/src/**/*.rs",
        r"\bpub (?:async )?(?:fn |struct )?(\w+)",
        ("impl<.*> Step", "impl Simulation", "struct CrashReport"),
    ),
    "C#": Sdk(
        "csharp/src/**/*.cs",
        PUBLIC,
        ("record StepOptions", "record Simulation", "record CrashReport"),
    ),
}
OTHER_SPELLINGS = {
    "json": "Decode",
    "move": "move_due",
    "uuid": "NewGuid",
    "answers": "answer",
    "subtasks": "subtask",
    "signals": "signal",
}


def plain(name: str) -> str:
    """A name without the conventions of its language."""
    return re.sub(r"(?:Async|Ms|_s)$|_", "", name).lower()


@cache
def source_of(sdk: Sdk) -> str:
    paths = (ROOT / "sdk").glob(sdk.files)
    return "\n".join(path.read_text() for path in paths if not path.stem.endswith("_test"))


@cache
def exported(sdk: Sdk, declaration: str | None) -> set[str]:
    """The public names of a client, or of one of its types."""
    text = source_of(sdk)
    if declaration:
        text = "\n".join(re.findall(rf"\b{declaration}\b(?s:.*?)\n[}})]", text))
        assert text, f"{sdk.files} has no {declaration}"
    return {
        plain(each[each.lastindex or 0]) for each in re.finditer(sdk.export, text, re.MULTILINE)
    }


def has(sdk: Sdk, python_name: str) -> bool:
    owner, _, name = python_name.rpartition(".")
    names = exported(sdk, dict(zip(MEMBERS, sdk.types, strict=True)).get(owner))
    return plain(name) in names or plain(OTHER_SPELLINGS.get(name, name)) in names


def python_names() -> set[str]:
    """The options and fields of `MEMBERS`, and the methods that the manual documents."""
    # The other pages of docs/connect show calls of foreign libraries, some with the same names.
    pages = ("build/*.md", "connect/frameworks.md", "protocol/*.md", "reference/*.md")
    text = "".join(page.read_text() for each in pages for page in ROOT.glob(f"docs/{each}"))
    documented = set(re.findall(r"(?:\b(?:client|task)\.|[`.](?=\w+\())([a-z]\w*)", text))
    classes = (mq9.Client, mq9.RunningTask, mq9.Task, mq9.TaskGroup, mq9.Agent, mq9.Message)
    members = MEMBERS | {each.__name__: documented.intersection(dir(each)) for each in classes}
    return {f"{owner}.{name}" for owner, names in members.items() for name in names}


def test_table_lists_exactly_the_missing_names() -> None:
    section = (REFERENCE / "clients.md").read_text().split("\n## Gaps\n")[1].partition("\n## ")[0]
    rows = re.findall(r"(?m)^\| `([\w.]+)` \|.*\| (.+) \|$", section)
    listed = {name: list(SDKS) if cell == "all five" else cell.split(", ") for name, cell in rows}
    missing = {
        name: [language for language, sdk in SDKS.items() if not has(sdk, name)]
        for name in python_names() | listed.keys()
    }
    assert listed == {name: languages for name, languages in missing.items() if languages}
