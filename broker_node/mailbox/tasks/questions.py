"""What a question permits as its answer, and what happens without one. No IO."""

from __future__ import annotations

from typing import Final

import msgspec

from mq9.clock import Clock, shown_ms
from mq9.errors import error
from mq9.json_depth import shallow
from mq9.limits import QUESTION_CHOICES_MAX, QUESTION_FORM_BYTES_MAX, TTL_S_MAX
from mq9.protocol.headers import header_dict
from mq9.protocol.reason import short_reason
from mq9.protocol.requests import AskRequest

_TYPES: Final[dict[str, tuple[type, ...]]] = {
    "boolean": (bool,),
    "integer": (int,),
    "number": (int, float),
    "string": (str,),
    "object": (dict,),
    "array": (list,),
}
# JSON has one type of numbers, so 2.0 is the choice 2.
_values: Final = msgspec.json.Decoder(
    float_hook=lambda text: int(number) if (number := float(text)).is_integer() else number
)


class Ask(msgspec.Struct, array_like=True, frozen=True):
    """The form of a question. Stored as a msgpack array: append fields with defaults."""

    choices: tuple[bytes, ...] = ()  # JSON
    type: str = ""
    deadline_ms: int = 0  # 0: none
    default: bytes = b""  # JSON; empty: the task fails at the deadline

    def fields(self, clock: Clock) -> dict[str, object]:
        """As clients get it."""
        fields = {
            "choices": list(map(msgspec.Raw, self.choices)),
            "type": self.type,
            "deadline_ms": self.deadline_ms and shown_ms(clock, self.deadline_ms),
            "default": msgspec.Raw(self.default),
        }
        return {name: value for name, value in fields.items() if value}

    @property
    def content(self) -> bytes:
        """JSON for the content policy; empty if there is nothing to read."""
        values = b",".join(filter(None, (*self.choices, self.default)))
        return b"" if values in (b"", b"null") else b"[%b]" % values

    def check(self, header: bytes, payload: bytes) -> None:
        """Raise INVALID_REQUEST unless this message is a permitted answer."""
        if not (self.choices or self.type):
            return
        answer = _json_of(header, payload)
        if self.choices and not (answer and _comparable(answer) in map(_comparable, self.choices)):
            raise error(
                "INVALID_REQUEST",
                reason=short_reason(
                    f"the answer must be one of {b', '.join(self.choices).decode()}"
                ),
            )
        if self.type and not (answer and type(msgspec.json.decode(answer)) in _TYPES[self.type]):
            raise error("INVALID_REQUEST", reason=f"the answer must be of the type {self.type}")


class KeyedQuestion(msgspec.Struct, array_like=True):
    """A question that stays open while other branches of its task run. Stored as a msgpack array: append fields with defaults."""

    key: str  # names the call of the function
    first: int  # the generation at which it was first asked: its id
    last: int  # and at which it was last asked
    ask: Ask | None
    answer_id: int = 0  # of the message that has answered it during the current run

    def is_open_for(self, generation: int) -> bool:
        """Whether a message with this mq9-if-generation answers it."""
        return not self.answer_id and self.first <= generation <= self.last


def parse_ask(body: AskRequest, now_ms: int) -> Ask:
    """Raises INVALID_REQUEST."""
    choices, timeout_ms = body.choices or [], body.timeout_ms
    deadline_ms = now_ms + timeout_ms if timeout_ms else 0
    default = b"" if body.default is msgspec.UNSET else msgspec.json.encode(body.default)
    ask = Ask(
        tuple(map(msgspec.json.encode, choices[:QUESTION_CHOICES_MAX])),
        body.type or "",
        deadline_ms,
        default,
    )
    types = _TYPES.get(ask.type)
    problems = {
        f"choices needs 1 to {QUESTION_CHOICES_MAX} values": body.choices == []
        or len(choices) > QUESTION_CHOICES_MAX,
        f"type must be one of {', '.join(_TYPES)}": ask.type and not types,
        "each choice must be of the type": types
        and any(type(each) not in types for each in choices[:QUESTION_CHOICES_MAX]),
        f"timeout_ms must be 1 to {TTL_S_MAX * 1000}": timeout_ms is not None
        and not 0 < timeout_ms <= TTL_S_MAX * 1000,
        "default needs timeout_ms": default and timeout_ms is None,
        f"choices and default may have {QUESTION_FORM_BYTES_MAX} bytes": len(ask.content)
        > QUESTION_FORM_BYTES_MAX,
    }
    for text, is_wrong in problems.items():
        if is_wrong:
            raise error("INVALID_REQUEST", reason=f"in ask, {text}")
    return ask


def as_json(kind: str, payload: bytes) -> bytes:
    """A payload with this mq9-type, by the rules of docs/design/clients.md#values. Empty: it is not UTF-8."""
    if kind == "json" or (kind != "text" and payload[:1] in (b"{", b"[")):
        try:
            return msgspec.json.encode(msgspec.json.decode(shallow(payload)))
        except (msgspec.MsgspecError, UnicodeDecodeError):
            pass  # it is a text
    try:
        return msgspec.json.encode(payload.decode())
    except UnicodeDecodeError:
        return b""


def _json_of(header: bytes, payload: bytes) -> bytes:
    """The value that a worker gets. Empty: bytes or a file."""
    kinds = {
        value
        for name, value in header_dict(header).items()
        if name.lower() in ("mq9-type", "mq9-object")
    }
    return as_json("".join(kinds), payload) if kinds in (set(), {"json"}, {"text"}) else b""


def _comparable(value: bytes) -> bytes:
    """Not the decoded value, because True equals 1 in Python."""
    return msgspec.json.encode(_values.decode(value), order="sorted")
