"""Reads configuration files of nats-server, whose format is described in its package `conf`.

All values are text, because users and permissions need nothing else. nats_users.py uses them.
"""

import os
import re
from pathlib import Path
from typing import Any, Final

from mq9.common.files.text_files import lines_of, read_text
from mq9.errors import Mq9Error, error

Map = dict[str, Any]  # with keys in lower case where nats-server ignores the case

_SPACE: Final = re.compile(r"(?:\s|#[^\n]*|//[^\n]*)*")
_BETWEEN: Final = re.compile(r"(?:[\s,;]|#[^\n]*|//[^\n]*)*")  # between two entries
_KEY: Final = re.compile(r"\"([^\"]*)\"|'([^']*)'|([^\s:={]+)")
_SEPARATOR: Final = re.compile(r"\s*[:=]?\s*")
_TEXT: Final = re.compile(
    r"\"((?:[^\"\\]|\\.)*)\"|'([^']*)'|\(\n(.*?)\n\)(?=\n|\Z)|([^\s;,\]}]+)", re.DOTALL
)
_ESCAPED: Final = re.compile(r"\\(x[0-9a-fA-F]{2}|.)", re.DOTALL)
_ESCAPES: Final = {"t": "\t", "n": "\n", "r": "\r"}
_INCLUDES_MAX: Final = 10  # inside each other


def _unescaped(escape: re.Match[str]) -> str:
    text = escape[1]
    return chr(int(text[1:], 16)) if len(text) > 1 else _ESCAPES.get(text, text)


def read(path: Path, _depth: int = 0) -> Map:
    """The content of a file and of the files that it includes.

    Raises INVALID_REQUEST with the place of a mistake.
    """
    if _depth > _INCLUDES_MAX:
        raise error("INVALID_REQUEST", reason=f"{path} includes itself")
    return _Parser(path, _depth).file()


class _Parser:
    """The parser of one file."""

    def __init__(self, path: Path, depth: int) -> None:
        self._path = path
        self._depth = depth
        self._text = "\n".join(lines_of(read_text(path)))
        self._position = 0
        self._maps: list[Map] = []  # those that contain the current position, for variables

    def file(self) -> Map:
        self._skip(_SPACE)
        is_json = self._text.startswith("{", self._position)
        self._position += is_json
        try:
            content = self._map("}" if is_json else "")
        except RecursionError:
            raise self._error("the brackets are nested too deeply") from None
        self._skip(_BETWEEN)
        if self._position < len(self._text):
            raise self._error("this text does not belong here")
        return content

    def _map(self, end: str) -> Map:
        content: Map = {}
        self._maps.append(content)
        while not self._ends(end):
            match = self._match(_KEY, "the name of a setting")
            key = next(group for group in match.groups() if group is not None)
            self._skip(_SEPARATOR)
            if key.lower() == "include" and match[3]:
                content.update(read(self._path.parent / self._value().lstrip("/"), self._depth + 1))
            else:
                content[key] = self._value()
        self._maps.pop()
        return content

    def _list(self) -> list[Any]:
        items = []
        while not self._ends("]"):
            items.append(self._value())
        return items

    def _ends(self, end: str) -> bool:
        """Return whether the map or list ends here, and if so, consume its closing bracket."""
        self._skip(_BETWEEN)
        if self._position == len(self._text):
            if end:
                raise self._error(f"{end} is missing")
            return True
        is_end = bool(end) and self._text.startswith(end, self._position)
        self._position += is_end
        return is_end

    def _value(self) -> Any:
        start = self._text[self._position : self._position + 1]
        if start in ("{", "["):
            self._position += 1
            return self._map("}") if start == "{" else self._list()
        match = self._match(_TEXT, "a value")
        double, single, block, bare = match.groups()
        if double is not None:
            return _ESCAPED.sub(_unescaped, double)
        # the hash of a password needs no quotes
        if bare is None or not bare.startswith("$") or bare.startswith("$2a$"):
            return next(text for text in (single, block, bare) if text is not None)
        return self._variable(bare[1:])

    def _variable(self, name: str) -> Any:
        for content in reversed(self._maps):
            if name in content:
                return content[name]
        if name not in os.environ:
            raise self._error(f"there is no variable {name}")
        return os.environ[name].strip("\"'")

    def _match(self, pattern: re.Pattern[str], expected: str) -> re.Match[str]:
        match = pattern.match(self._text, self._position)
        if match is None:
            raise self._error(f"{expected} is missing")
        self._position = match.end()
        return match

    def _skip(self, pattern: re.Pattern[str]) -> None:
        match = pattern.match(self._text, self._position)
        assert match is not None, "the pattern also matches an empty text"
        self._position = match.end()

    def _error(self, reason: str) -> Mq9Error:
        number = self._text.count("\n", 0, self._position) + 1
        return error("INVALID_REQUEST", reason=f"{self._path}, line {number}: {reason}")
