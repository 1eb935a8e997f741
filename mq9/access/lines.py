"""Reads the access document: gives each line its number and its kind, and removes comments.

Everything that interprets a line gets it from here, so that a line means the same to the broker and
to the command line.

A comment begins with a word that begins with `#`, and ends with its line. `#` belongs to a value
where the line needs one: `anyone may subscribe #general` has no comment.

Spaces separate words, except in the quoted name of a group: `group:"Former admins" may send jobs`.
"""

import re
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, Literal, NamedTuple

from mq9.errors import Mq9Error, error

# empty: at most a comment
Kind = Literal[
    "", "grant", "user", "limit", "check", "pattern", "example", "trust", "require", "tenant"
]

_KEYWORDS: Final[dict[str, Kind]] = {
    each: each
    for each in ("user", "limit", "check", "pattern", "example", "trust", "require", "tenant")
}
_EFFECTS: Final = ("may", "never")
_COMMENT: Final = re.compile(r"\s#")
# The quotes must end a word or an element of a list, because other words can contain quotes too.
_QUOTED_GROUP: Final = r'group:"[^"]++"(?![^\s,])'
_WORD: Final = rf"(?>{_QUOTED_GROUP}|\S)++"
# The beginning of each kind of line in which `#` is no comment.
_VALUES: Final = {
    "grant": re.compile(rf"{_WORD}\s+\S+\s+[^\s,]++(?>\s*+,\s*+[^\s,]++)*+\s+\S++"),
    "limit": re.compile(rf"limit\s+(?:{_QUOTED_GROUP})?"),
    "check": re.compile(r"check\s+\S++"),
    "pattern": re.compile(r"pattern\s+\S+\s+\S++"),
    "trust": re.compile(r'trust\s+\S+\s+\{(?>"(?>\\.|[^"\\])*+"|[^"#])*+'),
    "require": re.compile(r"require\s+\S++"),
}
_DISTINGUISHED_NAME: Final = re.compile(r"user\s+\S+(?:\s+groups=\S+)?\s+certificate=[A-Za-z]+ *=")
# An expression or a distinguished name can contain spaces and `#`, as in `Order #[0-9]+` and
# `CN=Room # 5,O=Acme`.
_COMMENT_AFTER_TEXT: Final = re.compile(r"(?:\t|\s\s)#\s|\s#\s(?=[^\\\[{|*+=]++$)")
_MARKS_MAX: Final = 8  # in one such text; each needs a pass over the line


class Line(NamedTuple):
    """One line of the document."""

    kind: Kind
    text: str  # without its comment, and without spaces at its ends
    number: int = 1

    @property
    def words(self) -> list[str]:
        return words_of(self.text)

    def invalid(self, reason: object) -> Mq9Error:
        """The error for this line.

        It does not contain the line, which may have a secret by mistake.
        """
        return error("INVALID_REQUEST", reason=f"line {self.number}: {reason}")


def words_of(text: str) -> list[str]:
    """Split the text of a line at the spaces that are not in the name of a group."""
    return re.findall(_WORD, text) if 'group:"' in text else text.split()


def read_line(raw: str, number: int = 1) -> Line:
    """One line, without its line end. The module of its kind finds errors in it."""
    text = raw.strip()
    if not text or text.startswith("#"):
        return Line("", "", number)
    kind = _kind(text)
    may_have_comment = "#" in text and kind != "example"  # an example is any text
    end = _end_of_content(kind, text) if may_have_comment else len(text)
    return Line(kind, text[:end].rstrip(), number)


def lines_of_kind(lines: Iterable[str], *kinds: Kind) -> Iterator[Line]:
    """The lines of a document that have one of these kinds."""
    return (
        line
        for number, raw in enumerate(lines, 1)
        if (line := read_line(raw, number)).kind in kinds
    )


def _kind(text: str) -> Kind:
    """Return the kind of a line.

    Most keywords can also be the name of a user. A line that begins with such a name is a grant.
    """
    first, second, third = (*text.split(None, 3), "", "")[:3]
    kind = _KEYWORDS.get(first, "grant")
    if second not in _EFFECTS or kind in ("user", "limit"):
        return kind
    is_named_like_an_effect = (
        "=" in third
        if kind in ("check", "pattern")
        else kind == "tenant" and third[:1] in ("", "#")
    )
    return kind if is_named_like_an_effect else "grant"


def _end_of_content(kind: Kind, text: str) -> int:
    values = _VALUES[kind].match(text) if kind in _VALUES else None
    start = len(values[0].rstrip()) if values else 0
    if kind == "pattern" or _DISTINGUISHED_NAME.match(text):
        marks = islice(_COMMENT_AFTER_TEXT.finditer(text, start), _MARKS_MAX)
        return next(
            (mark.start() for mark in marks if not _has_open_bracket(text[: mark.start()])),
            len(text),
        )
    found = _COMMENT.search(text, start)
    return found.start() if found else len(text)


def _has_open_bracket(text: str) -> bool:
    """Return whether a regular expression ends inside a bracket or an escape."""
    unescaped = re.sub(r"\\.", "", text)
    outside_classes = re.sub(r"\[[^\]]*+\]", "", unescaped)
    return (
        "[" in outside_classes
        or outside_classes.endswith("\\")
        or outside_classes.count("(") > outside_classes.count(")")
    )
