"""Finds definitions of agents in a file, in a folder, on standard input, or at a URL.

`mq9.cards` parses each document, and `agent_load.py` registers the agents. A problem with one
definition does not stop the others. It is reported with its *place*: the file or URL, and the line
or the number of the definition.
"""

import os
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from mq9.cards.agent_definitions import Definition, OnlyTasksError, definitions, next_page
from mq9.cards.documents import ENDINGS, has_front_matter
from mq9.cli.common import exits, output
from mq9.common.base.clock import SystemClock
from mq9.common.files.text_files import STDIN, decode_text, read_bytes, read_stdin
from mq9.errors import Mq9Error, error
from mq9.protocol.agent_names import clean_name

if TYPE_CHECKING:
    from mq9.cards.download import Download

PAGES_MAX: Final = 1000  # the pages that are read of a list of the MCP registry
_SKIPPED_FOLDERS: Final = frozenset((".git", ".venv", "__pycache__", "node_modules", "venv"))
# These files describe no agent, although they have a name and a description.
_SKIPPED_FILES: Final = frozenset(
    (
        "package.json",
        "package-lock.json",
        "pyproject.toml",
        "Cargo.toml",
        "plugin.json",
        "marketplace.json",
    )
)


class FoundDefinition(NamedTuple):
    """One agent that can be registered."""

    place: str
    body: dict[str, Any]  # the fields of AGENT.REGISTER
    url: str = ""  # the source of a download; empty for a file
    is_tool: bool = False

    @property
    def name(self) -> str:
        """The name of the agent, as in the registry."""
        return clean_name(str(self.body.get("name") or self.body.get("mailbox") or ""))

    @property
    def card(self) -> dict[str, Any]:
        """The AgentCard in the definition, or else the whole definition."""
        card: dict[str, Any] = self.body.get("agent_card", self.body)
        return card

    def with_fields(self, **fields: str) -> FoundDefinition:
        """Return a copy whose body has these fields."""
        return self._replace(body={**self.body, **fields})


class Problem(NamedTuple):
    """A definition that is not registered."""

    place: str
    name: str
    failure: Mq9Error
    exit_code: int

    def __str__(self) -> str:
        where = f"{self.place} ({self.name})" if self.name else self.place
        return f"{where}: {self.failure}"


@dataclass(slots=True)
class DefinitionReader:
    """Collects the definitions, and the problems with them.

    Of several definitions with the same name, the first one is found, and the others are problems.
    """

    allow_private: bool = False  # also download from private networks
    timeout_s: float = 10.0
    found: list[FoundDefinition] = field(default_factory=list)
    problems: list[Problem] = field(default_factory=list)
    # The names of the fields that are not published.
    left_out: set[str] = field(default_factory=set)
    _places: dict[str, str] = field(default_factory=dict)  # by the name of the agent

    def read(self, source: str, *, is_host: bool = False) -> None:
        """Read all definitions. With `is_host`, a source that is no file or folder names a host."""
        path = Path(source)
        if source == STDIN:
            self._add_document(STDIN, "", read_stdin())
        elif "://" in source or (is_host and not path.exists()):
            self._read_url(source)
        elif path.is_dir():
            for file in _files(path):
                self._read_file(file, is_in_folder=True)
        else:
            self._read_file(path, is_in_folder=False)

    def _read_file(self, path: Path, *, is_in_folder: bool) -> None:
        try:
            data = read_bytes(path)
        except OSError as failure:
            self._fail(str(path), "", f"cannot read the file: {failure.strerror}")
            return
        self._add_document(str(path), str(path), data, is_in_folder=is_in_folder)

    def _read_url(self, url: str) -> None:
        """Download a document, and if it is a page of a list of the MCP registry, all pages."""
        from mq9.cards.download import download  # noqa: PLC0415  # needs HTTP and TLS

        cursor = ""
        seen_cursors: set[str] = set()
        while cursor not in seen_cursors and len(seen_cursors) < PAGES_MAX:
            seen_cursors.add(cursor)
            page = download(
                _with_cursor(url, cursor),
                SystemClock(),
                allow_private=self.allow_private,
                timeout_s=self.timeout_s,
            )
            cursor = self._add_download(page, url)
            if not cursor:
                return

    def _add_download(self, page: Download, url: str) -> str:
        """Add the definitions of a page, and return the cursor of the next page, if any."""
        self._add_document(page.url, page.url.partition("?")[0], page.data, url=url)
        try:
            return next_page(decode_text(page.data))
        except ValueError:
            return ""

    def _add_document(
        self, place: str, path: str, data: bytes, *, url: str = "", is_in_folder: bool = False
    ) -> None:
        """Add the definitions of one document.

        In a folder, a file with only tasks and Markdown without front matter are no problems.
        """
        is_markdown = path.lower().endswith((".md", ".markdown"))
        try:
            text = decode_text(data)
            if is_in_folder and is_markdown and not has_front_matter(text):
                return
            for definition in definitions(text, path):
                self._add_definition(place, definition, url)
        except ValueError as failure:
            if is_in_folder and isinstance(failure, OnlyTasksError):
                return
            self._fail(place, "", str(failure), is_download=bool(url))

    def _add_definition(self, document: str, definition: Definition, url: str) -> None:
        place = ", ".join(filter(None, (document, definition.place)))
        found = FoundDefinition(place, definition.body, url, definition.is_tool)
        earlier = self._places.get(found.name) if found.name else None
        if definition.problem:
            self._fail(place, definition.name, definition.problem, is_download=bool(url))
        elif earlier is not None:
            reason = f"{earlier} has the same name; the first one counts"
            self._fail(place, found.name, reason, is_download=bool(url))
        else:
            self.found.append(found)
            self._places[found.name] = place
            self.left_out.update(definition.left_out)

    def _fail(self, place: str, name: str, reason: str, *, is_download: bool = False) -> None:
        failure = error("INVALID_REQUEST", reason=reason)
        exit_code = exits.FAILED if is_download else exits.USAGE
        self.problems.append(Problem(place, name, failure, exit_code))

    def single_agent(self, name: str | None) -> FoundDefinition | None:
        """Return the only agent that was found, or None. `name` replaces its name.

        With a `name`, several definitions of tools count as one agent that has these tools.
        """
        if not self.found:
            return None
        first = self.found[0]
        if len(self.found) == 1:
            return first.with_fields(name=name) if name else first
        if name and all(found.is_tool for found in self.found):
            tools = [found.body for found in self.found]
            return first._replace(body={"name": name, "tools": tools})
        return None


def source_hash(source: str) -> int:
    """Return a number that identifies a file or folder without publishing its path, or else 0."""
    is_local = source != STDIN and "://" not in source and Path(source).exists()
    return zlib.crc32(bytes(Path(source).resolve())) if is_local else 0


def read_card(path: Path, name: str) -> dict[str, Any]:
    """Read the card of one agent, for `mq9 agent register --card`."""
    reader = DefinitionReader()
    reader.read(str(path))
    if reader.problems:
        raise click.UsageError(str(reader.problems[0]))
    if reader.left_out:
        output.note(f"fields that are not published: {', '.join(sorted(reader.left_out))}")
    if len(reader.found) == 1:
        return reader.found[0].card
    found = reader.single_agent(name)
    if found is None:
        raise click.UsageError(
            f"{path} describes {len(reader.found)} agents; `mq9 agent load` registers all of them"
        )
    return {"tools": found.body["tools"]}


def _files(folder: Path) -> Iterator[Path]:
    """Yield the files of a folder and its subfolders that can describe agents, sorted by name."""
    for parent, folders, names in os.walk(folder):
        folders[:] = sorted(set(folders) - _SKIPPED_FOLDERS)
        for name in sorted(set(names) - _SKIPPED_FILES):
            if name.lower().endswith(ENDINGS):
                yield Path(parent, name)


def _with_cursor(url: str, cursor: str) -> str:
    from urllib.parse import quote  # noqa: PLC0415  # only a list with several pages needs it

    if not cursor:
        return url
    separator = "&" if "?" in url else "?"
    return f"{url}{separator}cursor={quote(cursor, safe='')}"
