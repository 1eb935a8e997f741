"""Names a pause so that an operator can decide it, and finds the decision in later runs. No I/O.

A token is `SUBJECT.NAME.NAME...`. The subject is a digest of the call's name and of the phase of
its record, and each NAME is a digest of the name of an argument that differs. A token has no
values, so it stays the same if the arguments vary again. It also is the same for all items of one
fan-out that have changed in the same way, and for no other call. Each question has a token of its
own.
"""

import hashlib
from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from mq9.client.replay.calls import Call, differing_arguments
from mq9.client.replay.journal import ANSWER, Record, Row
from mq9.protocol.repairs import ACCEPT, RUN

_SUBJECT_DIGITS: Final = 16
_NAME_DIGITS: Final = 4
_NAMES_MAX: Final = 36  # The broker accepts a token of up to 200 characters.


def token_for(call: Call, record: Record) -> str:
    """Return the token for the difference between a call and a record."""
    differing = differing_arguments(call, record)
    began = record.began
    subject: list[object] = [call.kind, call.name, began.name, bool(began.replaces)]
    subject.append(began.id if call.kind == ANSWER else record.phase)
    if not differing and call.name == began.name:
        # Otherwise a decision about twins would concern each equal call of the fan-out.
        subject += [record.input, record.captured, record.cause]
    names = (_digest(name, _NAME_DIGITS) for name in differing[:_NAMES_MAX])
    return ".".join([_digest("\n".join(map(str, subject)), _SUBJECT_DIGITS), *names])


def _digest(text: str, digits: int) -> str:
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:digits]


def _names_in(token: str) -> set[str]:
    return set(token.split(".")[1:])


class Decisions:
    """The decisions of operators, which a journal has as rows of the kind `repair`."""

    def __init__(self, rows: Iterable[Row]) -> None:
        self._by_subject: defaultdict[str, list[Row]] = defaultdict(list)
        for row in rows:
            self._by_subject[row.key.partition(".")[0]].append(row)

    def __bool__(self) -> bool:
        return bool(self._by_subject)

    def find(self, call: Call, record: Record, *, is_certain: bool = True) -> str:
        """Return ACCEPT, RUN or nothing for a call that has been paired with this record.

        A record that `run` has created goes to its call again without a further decision, unless
        the pairing is not certain: behind a semaphore, the call can be the next item.
        """
        if not self:
            return ""
        token = token_for(call, record)
        names, repair = _names_in(token), record.began.repair
        if repair and is_certain and names <= _names_in(repair):
            return ACCEPT
        for row in reversed(self._by_subject.get(token.partition(".")[0], [])):
            # A call that differs in fewer arguments is closer to the record. That supports
            # `accept`, but it speaks against running the call again.
            if row.name == ACCEPT and names <= _names_in(row.key):
                return ACCEPT
            if row.name == RUN and row.key == token:
                return RUN
        return ""
