"""What a question permits as its answer, and what happens without one. No IO."""

from typing import Final

import msgspec

from broker_node.access.rules.principal import Author
from broker_node.mailbox.state.approvals import (
    is_approver,
    is_approver_name,
)
from broker_node.policy.checks import is_sealed_value
from mq9.common.base.clock import Clock, shown_ms
from mq9.common.config.limits import (
    APPROVERS_MAX,
    QUESTION_CHOICES_MAX,
    QUESTION_FORM_BYTES_MAX,
    REFUSAL_BYTES_MAX,
    TASK_EVENT_BYTES_MAX,
    TTL_S_MAX,
)
from mq9.common.files.exact_json import verbatim
from mq9.common.files.json_depth import shallow
from mq9.errors import error
from mq9.protocol.headers import header_dict
from mq9.protocol.reason import short_reason
from mq9.protocol.requests import AskRequest

# The copy of a question has slightly longer fixed fields than its event.
_SEALED_BYTES_MAX: Final = TASK_EVENT_BYTES_MAX + 16
_WITHHELD_REFUSAL: Final = "the answer does not fit; the content policy withholds the reason"
_TYPES: Final[dict[str, tuple[type, ...]]] = {
    "boolean": (bool,),
    "integer": (int,),
    "number": (int, float, msgspec.Raw),  # `verbatim` makes a Raw of each fraction.
    "string": (str,),
    "object": (dict,),
    "array": (list,),
}
_verbatim_values: Final = msgspec.json.Decoder(float_hook=verbatim)
# JSON has one type of numbers, so 2.0 is the choice 2.
_values: Final = msgspec.json.Decoder(
    float_hook=lambda text: int(number) if (number := float(text)).is_integer() else number
)


class Ask(msgspec.Struct, array_like=True, frozen=True):
    """The form of a question. Stored as a msgpack array: append fields with defaults."""

    choices: tuple[bytes, ...] = ()  # Each choice as JSON.
    type: str = ""
    deadline_ms: int = 0  # 0 means that there is no deadline.
    default: bytes = b""  # JSON; if it is empty, the task fails at the deadline.
    sealed: bytes = b""  # JSON: the question of a subtask, sealed for the caller of its tree.
    schema: bytes = b""  # JSON: the JSON Schema of the answer, perhaps sealed. It only describes.
    approvers: tuple[str, ...] = ()  # Only these users and groups may answer; empty means anybody.
    refusal: str = ""  # Why the worker has refused the previous answer.

    def fields(self, clock: Clock) -> dict[str, object]:
        """Return the form as clients get it, without empty fields."""
        fields = {
            "choices": list(map(msgspec.Raw, self.choices)),
            "type": self.type,
            "deadline_ms": self.deadline_ms and shown_ms(clock, self.deadline_ms),
            "default": msgspec.Raw(self.default),
            "sealed": msgspec.Raw(self.sealed),
            "schema": msgspec.Raw(self.schema),
            "approvers": self.approvers,
            "refusal": self.refusal,
        }
        return {name: value for name, value in fields.items() if value}

    def without_refusal(self) -> Ask:
        """Return the form with a fixed text, for a refusal that the content policy withholds."""
        return msgspec.structs.replace(self, refusal=_WITHHELD_REFUSAL)

    @property
    def content(self) -> bytes:
        """The JSON that the content policy reads; empty if there is nothing to read."""
        values = b",".join(filter(None, (*self.choices, self.default)))
        return b"" if values in (b"", b"null") else b"[%b]" % values

    def check(self, sender: Author | None, header: bytes, payload: bytes) -> None:
        """Raise FORBIDDEN or INVALID_REQUEST unless this message is a permitted answer."""
        if self.approvers and not is_approver(sender, self.approvers):
            names = short_reason(", ".join(self.approvers))
            raise error("FORBIDDEN", reason=f"only these may answer the question: {names}")
        if not (self.choices or self.type):
            return
        answer = answer_json(header, payload)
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
    """A question that stays open while other branches of its task run.

    Stored as a msgpack array: append fields with defaults.
    """

    key: str  # Names the call in the worker's function.
    first: int  # The generation at which the question was first asked, which is its id.
    last: int  # The generation at which it was last asked.
    ask: Ask | None
    answer_id: int = 0  # The message that has answered it during the current run, if any.

    def is_open_for(self, generation: int) -> bool:
        """Whether a message with this mq9-if-generation answers the question."""
        return not self.answer_id and self.first <= generation <= self.last


def parse_ask(body: AskRequest, now_ms: int) -> Ask:
    """Convert `ask` of a request into its stored form. Raises INVALID_REQUEST."""
    choices = (body.choices or [])[:QUESTION_CHOICES_MAX]
    ask = Ask(
        choices=tuple(map(msgspec.json.encode, choices)),
        type=body.type or "",
        deadline_ms=now_ms + body.timeout_ms if body.timeout_ms else 0,
        default=b"" if body.default is msgspec.UNSET else msgspec.json.encode(body.default),
        sealed=msgspec.json.encode(body.sealed) if body.sealed else b"",
        schema=_stored_schema(body.schema),
        approvers=tuple(body.approvers or ()),
        refusal=short_reason(body.refusal or "", REFUSAL_BYTES_MAX),
    )
    if problem := _problem_of(body, ask):
        raise error("INVALID_REQUEST", reason=f"in ask, {problem}")
    return ask


def _stored_schema(schema: object) -> bytes:
    """Return a schema as JSON. An unusable one is dropped, because the question works without."""
    json = msgspec.json.encode(schema) if isinstance(schema, dict) else b""
    return json if len(json) <= QUESTION_FORM_BYTES_MAX else b""


def _problem_of(body: AskRequest, ask: Ask) -> str:
    """Return the first rule that a request breaks, or an empty text."""
    if body.choices is not None and not 0 < len(body.choices) <= QUESTION_CHOICES_MAX:
        return f"choices needs 1 to {QUESTION_CHOICES_MAX} values"
    if body.approvers is not None and not 0 < len(body.approvers) <= APPROVERS_MAX:
        return f"approvers needs 1 to {APPROVERS_MAX} names"
    if not all(map(is_approver_name, ask.approvers)):
        return "each of approvers must be the name of a user, or group:NAME"
    if ask.type:
        if ask.type not in _TYPES:
            return f"type must be one of {', '.join(_TYPES)}"
        if any(type(choice) not in _TYPES[ask.type] for choice in body.choices or ()):
            return "each choice must be of the type"
    if body.timeout_ms is not None and not 0 < body.timeout_ms <= TTL_S_MAX * 1000:
        return f"timeout_ms must be 1 to {TTL_S_MAX * 1000}"
    if ask.default and body.timeout_ms is None:
        return "default needs timeout_ms"
    if ask.sealed and not is_sealed_value(ask.sealed):
        return 'sealed must have the form {"$sealed": ...}'
    if len(ask.sealed) > _SEALED_BYTES_MAX:
        return f"sealed may have {_SEALED_BYTES_MAX} bytes"
    if len(ask.content) > QUESTION_FORM_BYTES_MAX:
        return f"choices and default may have {QUESTION_FORM_BYTES_MAX} bytes"
    return ""


def as_json(kind: str, payload: bytes) -> bytes:
    """Convert a payload with this mq9-type to JSON, or to an empty value if it is not UTF-8.

    docs/design/clients.md#values has the rules.
    """
    if kind == "json" or (kind != "text" and payload[:1] in (b"{", b"[")):
        try:
            return msgspec.json.encode(_verbatim_values.decode(shallow(payload)))
        except msgspec.MsgspecError, UnicodeDecodeError:
            pass  # The payload is a text.
    try:
        return msgspec.json.encode(payload.decode())
    except UnicodeDecodeError:
        return b""


def answer_json(header: bytes, payload: bytes) -> bytes:
    """Return the value that a worker gets for a message; empty for bytes or a file."""
    kinds = {
        value
        for name, value in header_dict(header).items()
        if name.lower() in ("mq9-type", "mq9-object")
    }
    return as_json("".join(kinds), payload) if kinds in (set(), {"json"}, {"text"}) else b""


def _comparable(value: bytes) -> bytes:
    """Return canonical JSON. Decoded values would not do, because True equals 1 in Python."""
    return msgspec.json.encode(_values.decode(value), order="sorted")
