"""Converts the values of tasks: inputs and results to text or JSON, and words to typed answers."""

import re
import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common import output
from mq9.cli.common.arguments import parse_json, typed
from mq9.cli.common.command import own_mailbox
from mq9.cli.common.parameters import argument, option
from mq9.protocol.consent import consent_in
from mq9.protocol.task_names import quote_msg_id

if TYPE_CHECKING:
    from mq9 import Client, Question, Task, TaskEvent

_BOOLEANS: Final = {"true": True, "false": False}

_is_task: Final = re.compile(r"[a-z0-9]{26}(?:\.[0-9a-f]{16}\.[0-9a-f]{32})?").fullmatch

TaskId = Annotated[str, argument("The task: ADDRESS/TASK or ADDRESS/MSG_ID.")]
Answer = Annotated[str | None, argument("The answer; standard input if it is missing or `-`.")]
AnswerType = Annotated[
    str | None,
    option(
        "--type",
        type=click.Choice(("json", "text")),
        help="Default: what the question asks for. If it does not say, true, false, objects and lists are JSON.",
    ),
]


def as_builtins(value: object) -> Any:
    """Convert a value for `json.dumps`. Bytes become base64, and a file becomes its description."""
    import msgspec  # noqa: PLC0415  # --help does not need it

    from mq9.common.files import exact_json  # noqa: PLC0415  # --help does not need it

    return msgspec.to_builtins(
        value,
        builtin_types=(exact_json.LongFloat,),
        enc_hook=lambda file: {"file": file.name, "size": file.size},
    )


def as_text(value: object) -> str:
    """Format a value for people."""
    from mq9.common.files import exact_json  # noqa: PLC0415  # --help does not need it

    # A value stays sealed unless the user has given the id that `submit` has printed.
    if isinstance(value, dict) and value.keys() == {"$sealed"}:
        return "(sealed)"
    if isinstance(value, bytes):
        return f"({output.size_text(len(value))} of binary data)"
    if isinstance(value, str):
        return value
    return output.escape_controls(exact_json.dumps(as_builtins(value), ensure_ascii=False))


def one_line(value: object) -> str:
    """Format a value for people, on one line."""
    return " ".join(as_text(value).split())


def with_codes(text: str) -> str:
    """Return the text with codes for invisible characters, so that a person sees all of it."""
    return "".join(
        each if unicodedata.category(each) != "Cf" else f"[U+{ord(each):04X}]" for each in text
    )


def printable(result: object) -> object:
    """Return the result of a task, or a remark instead of the bytes of a file."""
    if isinstance(result, bytes):
        return (
            f"(a file of {output.size_text(len(result))}: `mq9 task watch --save PATH` stores it)"
        )
    return as_builtins(result)


def event_text(event: TaskEvent, author: str = "") -> str:
    """Format an event. Continuation lines are indented, so a value cannot imitate another event."""
    value = "" if event.value is None else as_text(event.value)
    columns = (output.time_text(event.time_ms / 1000), event.state, author, value, event.reason)
    return "  ".join(filter(None, columns)).replace("\n", "\n  ")


def answer_value(payload: bytes, kind: str | None, question: Question | None) -> Any:
    """Return the value that a person means with these words.

    `kind` is the value of --type. Without it, the *form* of the question decides: its choices,
    its type, or the types in its schema. The broker refuses a value that does not fit the question.
    """
    if kind is not None:
        return typed(payload, kind)
    text = payload.decode(errors="replace").strip()
    choices = question.choices if question else ()
    wanted_type = question.type if question else ""
    types = _types_in(question)
    if text in choices or wanted_type == "string":
        return text
    if types == {"string", "null"} and not choices:
        return None if text == "null" else text

    consent = consent_in(text) if _takes_consent(types, choices) else _BOOLEANS.get(text.lower())
    if consent is not None:
        return consent

    has_form = bool(choices or wanted_type)
    if not has_form and _takes_bytes(question):
        return payload
    if has_form or text.startswith(("{", "[")):
        with suppress(ValueError, RecursionError):
            return parse_json(text)
    return text


def _types_in(question: Question | None) -> set[object]:
    """Return the JSON types that a question takes. Those of a union are only in its schema."""
    from mq9.protocol.schema_fields import list_at, resolved  # noqa: PLC0415  # not for --help

    if question is None:
        return set()
    if question.type:
        return {question.type}
    schema = question.schema or {}
    names = [resolved(each, schema).get("type") for each in list_at(schema, "anyOf")]
    return {each if isinstance(each, str) else None for each in names}


def _takes_consent(types: set[object], choices: Sequence[object]) -> bool:
    """Return whether a word such as "no" stands for a boolean. Where a text fits too, it is one."""
    is_boolean = "boolean" in types and "string" not in types
    return is_boolean or any(isinstance(each, bool) for each in choices)


def _takes_bytes(question: Question | None) -> bool:
    """Return whether the answer can be bytes, which the answer to a subtask cannot."""
    # The id of the task's own question has only zeros before its dot.
    return question is None or question.id.lstrip("0").startswith(".")


def signal_value(payload: bytes, kind: str | None) -> Any:
    """Convert a payload to the value of a signal, like the answer to a question without a form."""
    from mq9 import Question  # noqa: PLC0415  # --help does not need it

    # With this id, the value becomes JSON or text, and never bytes.
    return answer_value(payload, kind, Question(id=""))


async def use_owner_token(client: Client, address: str) -> None:
    """If the mailbox belongs to an agent of this user, let the client use its complete address."""
    own = await own_mailbox(client, address)
    if own is not None:
        client.own_mailboxes[own.mail_address.partition("~")[0]] = own.mail_address


def task_of(client: Client, text: str) -> Task:
    """Return the task for a `TaskId`. A msg_id can contain any character, also a slash."""
    address, slash, name = text.strip().partition("/")
    is_msg_id = not _is_task(name.rpartition("/")[2])
    if is_msg_id:
        name = quote_msg_id(name)
    return client.task(address + slash + name)
