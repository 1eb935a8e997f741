"""The JSON of a context, and the bytes that each part of it takes.

    {"messages":[{"id":33,"time_ms":1766561000123,"to":"travel","role":"caller","text":"Why?"}],
     "omitted":31}

An excerpt quotes one message: all of it, or some of its passages.

The unit is a passage, because agents send long messages of which one line matters. The passages of
a message share one excerpt, so ids stay unique and the fields are paid for once. The role follows
from headers that only a broker writes.

The JSON is UTF-8, because escapes would give other scripts a half or a third of the budget. A NATS
connection escapes it only when it sends it.
"""

import json
import re
from bisect import bisect_right
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

import msgspec

from broker_node.mailbox.context.utterances import Role
from mq9.common.config.limits import CONTEXT_TEXT_BYTES_MAX

_GAP: Final = b"\n[...]\n"  # between two passages that are not adjacent

GAP_BYTES: Final = len(json.dumps(_GAP.decode())) - len('""')
CUT_BYTES: Final = len(',"cut":true')
# with the largest number of messages
FRAME_BYTES: Final = len('{"messages":[],"omitted":}') + 19

# JSON permits these characters, but some readers of headers reject them or end a line there.
_UNSAFE: Final = re.compile("[\x7f-\x9f\u2028\u2029\ufffe\uffff]")


def encode(value: object) -> bytes:
    """Return JSON in UTF-8 for the value of a header."""
    text = msgspec.json.encode(value).decode()
    return _UNSAFE.sub(lambda found: f"\\u{ord(found[0]):04x}", text).encode()


class Source(NamedTuple):
    """A message that a context can quote. `text` is all that it says, in UTF-8."""

    msg_id: int
    time_ms: int
    expires_ms: int  # 0: never
    to: str
    role: Role
    text: bytes

    def overhead_bytes(self) -> int:
        """Return the size of an excerpt without its text and `cut`, but with a comma after it."""
        return len(self._excerpt("", is_cut=self._is_truncated)) + 1

    def text_bytes(self, text: str) -> int:
        """Return the size of a part of the text in an excerpt."""
        return len(encode(text)) - len('""')

    def quote(self, spans: list[tuple[int, int]]) -> bytes:
        """Return the excerpt with these passages, each given by its start and end, in order."""
        pieces: list[bytes] = []
        previous_end = spans[0][0]
        for start, end in spans:
            if start != previous_end:
                pieces.append(_GAP)
            pieces.append(self.text[start:end])
            previous_end = end
        is_whole = sum(end - start for start, end in spans) == len(self.text)
        return self._excerpt(b"".join(pieces).decode(), is_cut=self._is_truncated or not is_whole)

    def quote_as_summary(self, size_max: int) -> bytes:
        """Return the excerpt with as much of the text's beginning as fits; empty if none does."""

        def beginning(length: int) -> bytes:
            text = self.text[:length].decode("utf-8", "ignore")
            return self._excerpt(text, is_cut=length < len(self.text), is_summary=True)

        lengths = range(1, min(len(self.text), size_max) + 1)
        if len(whole := beginning(len(lengths))) <= size_max:
            return whole
        length = bisect_right(lengths[:-1], size_max, key=lambda each: len(beginning(each)))
        return beginning(length) if length else b""

    @property
    def _is_truncated(self) -> bool:
        """Whether the text ends at the limit, which can also lose three bytes of a character."""
        return len(self.text) >= CONTEXT_TEXT_BYTES_MAX - 3

    def _excerpt(self, text: str, *, is_cut: bool, is_summary: bool = False) -> bytes:
        # commands/tenants.py finds `to` by its place after a number.
        fields: dict[str, object] = {
            "id": self.msg_id,
            "time_ms": self.time_ms,
            "to": self.to,
            "role": self.role.value,
            "text": text,
        }
        if is_cut:
            fields["cut"] = True
        if is_summary:
            fields["summary"] = True
        return encode(fields)


def context_json(excerpts: Iterable[bytes], omitted: int) -> bytes:
    """Return the value of the header."""
    return b'{"messages":[%b],"omitted":%d}' % (b",".join(excerpts), omitted)


def only_permitted(context: bytes, permits: Callable[[str], bool]) -> bytes:
    """Return the context without the excerpts that the recipient's content policy forbids."""
    fields = json.loads(context)
    kept = [encode(each) for each in fields["messages"] if permits(each["text"])]
    removed = len(fields["messages"]) - len(kept)
    return context_json(kept, fields["omitted"] + removed) if removed else context
