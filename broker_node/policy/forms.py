"""How a kind of content is described: by the forms in which people and programs write it."""

import re
from collections.abc import Callable
from typing import Final, NamedTuple

# People and word processors put these between groups: a space, a hyphen, and typographic forms.
SPACE: Final = r"[ \-\x{a0}\x{2009}\x{202f}\x{2010}-\x{2013}]"

_SEPARATORS: Final = re.compile(rb"[^0-9A-Za-z]")
_last_word: Final = re.compile(rb"""(?<![A-Za-z])([A-Za-z]++)[ "':=#_-]{0,6}\Z""").search


class Candidate(NamedTuple):
    """A text that the expression of a form has matched, with a few bytes on both sides."""

    text: bytes
    before: bytes
    after: bytes

    @property
    def compact(self) -> bytes:
        """The letters and digits of the text."""
        return _SEPARATORS.sub(b"", self.text)

    @property
    def field(self) -> bytes:
        """The word that introduces the text, as in `blk_7` or `"order": 7`; empty in a list."""
        word = _last_word(self.before)
        return word[1] if word else b""


class Form(NamedTuple):
    """One way to write a kind: an RE2 expression finds candidates, and `is_real` decides.

    If a group of the expression matches, it is the candidate, and the rest is its boundary.
    """

    expression: str
    is_real: Callable[[Candidate], bool] = lambda _candidate: True
    overlap_bytes: int = 0  # the end of a match that can be the boundary of the next one
    # Only a checksum tells this form from an id: see `_id_fields` in detectors.py.
    resembles_ids: bool = False


class TextKind(NamedTuple):
    """A kind that is found in text."""

    forms: tuple[Form, ...]
    # An expression for an incomplete match. Live output that ends with one waits for more text.
    # It is empty for the patterns of operators, whose beginnings are unknown.
    beginning: str = ""
