"""The documentation agrees with the code: generated tables, names of fields and commands, and paths."""

import re
from pathlib import Path

import msgspec
import pytest
import yaml

from broker_node.installed import COMMANDS, EXTENSIONS
from broker_node.monitor.http import PAGES
from broker_node.registry.requests import DiscoverRequest
from mq9.common.config.listeners import LISTENERS
from mq9.protocol import requests
from scripts import surface
from scripts.docs_tables import pages, rewritten
from tests.tidy.sources import ROOT, python

DOCUMENTS = [
    ROOT / "README.md",
    ROOT / "ARCHITECTURE.md",
    ROOT / "CHANGELOG.md",
    *sorted((ROOT / "docs").rglob("*.md")),
]


@pytest.mark.parametrize("page", pages(), ids=lambda page: page.name)
def test_generated_tables_are_current(page: Path) -> None:
    """`make docs` updates them."""
    text = page.read_text()
    assert text == rewritten(text)


def test_every_table_is_on_a_page() -> None:
    from scripts.docs_tables import MARKED, TABLES  # noqa: PLC0415  # only this test uses it

    assert {
        match["name"] for page in pages() for match in MARKED.finditer(page.read_text())
    } == TABLES.keys()


def test_public_surface_is_listed() -> None:
    """A line that disappears breaks programs of users: see scripts/surface.py. `make docs` adds new lines."""
    assert surface.lines() == surface.FILE.read_text().splitlines()


def test_every_command_has_one_handler_file() -> None:
    commands = {"_".join(token.decode().lower() for token in noun_verb) for noun_verb in COMMANDS}
    modules = {command.handler.__module__.rpartition(".")[2] for command in COMMANDS.values()}
    files = {
        source.module.rpartition(".")[2]
        for source in python("broker_node")
        if "\ndef handle(request: " in source.text
    }
    assert commands == modules == files


def test_request_fields_are_on_the_protocol_page() -> None:
    text = "".join(page.read_text() for page in (ROOT / "docs" / "protocol").glob("*.md"))
    structs = [
        value
        for value in vars(requests).values()
        if isinstance(value, type) and issubclass(value, msgspec.Struct)
    ]
    missing = {
        f"{struct.__name__}.{field}"
        for struct in structs
        for field in struct.__struct_fields__
        if not re.search(rf"`(?:config\.)?{field}[`.]", text)
    }
    assert not missing


def test_discover_fields_are_on_the_protocol_page() -> None:
    text = (ROOT / "docs" / "protocol" / "agents.md").read_text()
    assert not [field for field in DiscoverRequest.__struct_fields__ if f"`{field}`" not in text]


def test_monitoring_pages_are_in_the_reference() -> None:
    text = (ROOT / "docs" / "reference" / "monitoring.md").read_text()
    added = [path for each in EXTENSIONS for path in getattr(each, "pages", ())]
    assert not [path for path in (*PAGES, *added, "/metrics") if f"`{path}`" not in text]


def test_every_alert_has_its_severity_and_a_remedy_in_the_reference() -> None:
    groups = yaml.safe_load((ROOT / "deploy" / "alerts.yml").read_text())["groups"]
    rules = [rule for group in groups for rule in group["rules"]]
    text = (ROOT / "docs" / "reference" / "monitoring.md").read_text()
    rows = re.findall(r"(?m)^\| `(Mq9\w+)` \| (\w+) \| [^|]+ \| [^|]+ \|$", text)
    assert sorted(rows) == sorted((rule["alert"], rule["labels"]["severity"]) for rule in rules)


def test_every_port_is_in_the_table_for_firewalls() -> None:
    text = (ROOT / "docs" / "reference" / "networks.md").read_text()
    flags = [f"`--{each.host}`, `--{each.port}`".replace("_", "-") for each in LISTENERS]
    assert not [pair for pair in flags if pair not in text]


def test_every_limit_has_a_reason() -> None:
    from scripts.docs_tables import _limit_lines  # noqa: PLC0415  # only this test uses it

    assert not [name for _, name, reason, _ in _limit_lines() if not reason]


def _targets(pattern: str) -> list[tuple[Path, str]]:
    """(document, target) of everything in the documents that `pattern` finds."""
    return [
        (document, target)
        for document in DOCUMENTS
        for target in re.findall(pattern, document.read_text())
    ]


def test_named_files_exist() -> None:
    """Paths in backticks that begin with a folder of the project."""
    paths = _targets(r"`((?:mq9|broker_node|tests|docs|scripts|bench)/[\w./-]+)`")
    assert not [f"{page.name}: {path}" for page, path in paths if not (ROOT / path).exists()]


def test_architecture_is_short() -> None:
    assert (ROOT / "ARCHITECTURE.md").read_text().count("\n") < 300


def test_readme_begins_with_the_clone_and_the_two_commands() -> None:
    first_block = re.search(r"```sh\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    assert first_block is not None
    assert [line.split("#")[0].strip() for line in first_block[1].splitlines()] == [
        "git clone URL_OF_THIS_REPOSITORY mq9 && cd mq9",
        "make run",
        "make test",
    ]
