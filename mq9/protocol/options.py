"""The options of a message.

`OPTIONS` has one row for each header, with the fields of `SendOptions` that it sets.

This module knows the values, and headers.py knows the lines that contain them. Each list of options
in the broker and in the client is derived from the rows. So a new option is a row and a field here,
and the code that acts on the field.
"""

import re
from collections.abc import Callable, Mapping
from enum import Flag, auto
from operator import attrgetter
from typing import Any, Final, NamedTuple

import msgspec

from mq9.common.config.limits import (
    ALTERNATIVES_MAX,
    DELAY_S_MAX,
    FAIR_KEY_BYTES_MAX,
    KEY_BYTES_MAX,
    MSG_ID_HEADER_BYTES_MAX,
    START_WITHIN_S_DEFAULT,
    TAG_BYTES_MAX,
    TAGS_MAX,
    TTL_S_MAX,
)
from mq9.errors import Mq9Error, error
from mq9.protocol.address import split_token
from mq9.protocol.attempts import ATTEMPT_HEADERS, NO_ATTEMPTS, Attempts, parse_attempts
from mq9.protocol.duration import header_milliseconds
from mq9.protocol.input_digest import DIGEST_HEADER, USE_EXISTING_HEADER, read_digests
from mq9.protocol.priority import NORMAL, tier_of

NEW_TASK: Final = b"new"
IN_MEMORY: Final = b"memory"
IN_ARCHIVE: Final = b"archive"
is_task_id: Final = re.compile(rb"(?!new$)[A-Za-z0-9_-]{1,64}").fullmatch
is_number: Final = re.compile(rb"\d{1,15}").fullmatch

_STORAGES: Final = {b"": b"", b"disk": b"", IN_MEMORY: IN_MEMORY, IN_ARCHIVE: IN_ARCHIVE}
_TASK_GROUP: Final = re.compile(rb"([A-Za-z0-9_-]{1,64})\.(\d{1,9})")
_has_control_character: Final = re.compile(rb"[\x00-\x1f\x7f]").search


class SendOptions(msgspec.Struct, frozen=True, gc=False):
    """The options in the headers of a SEND. Empty bytes and 0 mean that the header is missing."""

    tier: int = NORMAL
    key: bytes = b""
    delay_ms: int = 0
    ttl_ms: int = 0
    tags: bytes = b""  # joined with commas, without spaces around a tag and without empty tags
    idempotency_id: bytes = b""
    # the block contains what others must not see or believe: see `headers.cleaned`
    needs_cleaning: bool = False
    # NEW_TASK: the message opens a task; else the id of the task that it belongs to
    task: bytes = b""
    if_generation: int = -1  # the latest event of the task must have this number; -1: any
    # mailboxes that get the task if this one does not start it
    alternatives: tuple[bytes, ...] = ()
    start_within_ms: int = 0
    session: bytes = b""  # the address of a mailbox that gets a copy
    capability: bytes = b""  # which agent the client needs; only for AGENT.SEND
    storage: bytes = b""  # IN_MEMORY, IN_ARCHIVE, or empty: as the mailbox does it
    context_bytes: int = 0  # the budget for earlier messages of the session
    session_hash: bytes = b""  # of the owner token of the session; only with `context_bytes`
    fair_key: bytes = b""
    attempts: Attempts = NO_ATTEMPTS
    task_group: bytes = b""  # the id of the task group that the new task belongs to
    task_index: int = 0  # its number in this group
    reference: bytes = b""  # see `headers.object_in`
    is_imported: bool = False  # its session has a copy already
    files: bytes = b""  # the value of mq9-files
    signal: bytes = b""  # JSON: the task with this idempotency id gets it, whether it is new or not
    inherits_priority: bool = False  # the subtasks of this task get its priority
    debounce: bytes = b""  # a delayed message cancels the user's delayed one with this key
    has_unknown: bool = False  # a header or the priority: see unknown_headers.py
    # a task with this idempotency id is the reply, even if it has another input
    uses_existing: bool = False
    input_digests: bytes = b""  # joined; they stand for the input of a new task

    def _replace(self, **changes: object) -> SendOptions:
        return msgspec.structs.replace(self, **changes)


NO_OPTIONS: Final = SendOptions()
Condition = Callable[[SendOptions], object]


class Trait(Flag):
    """What other code needs to know about an option.

    An option without traits takes the general path everywhere.
    """

    NONE = 0
    # a waiting window can get the message like one without options, without a search
    PLAIN = auto()
    SIMPLE_TASK = auto()  # the short way to open a task can handle it
    INHERITED = auto()  # the later messages of a task get it from the first one
    OF_TASK = auto()  # a copy that belongs to no task loses the header
    ADDRESSES = auto()  # the value contains addresses, which get the prefix of a tenant
    # these mailboxes get the message too. The sender needs grants, and the broker removes owner
    # tokens
    RECIPIENTS = auto()
    HIDDEN = auto()  # clients do not list it among the headers of a received message
    BURST = auto()  # consecutive SENDs to one mailbox can be stored together, without requests


class Option(NamedTuple):
    """One header of a SEND."""

    header: str
    fields: str  # of SendOptions, with spaces between them
    example: str  # a valid value
    traits: Trait = Trait.NONE
    # Returns the value of the only field, or raises ValueError with the reason. None: it is read
    # together with other options.
    read: Callable[[bytes], object] | None = None
    # By their names, the uses that an `Origin` must permit. Without any, the option concerns only
    # its own message.
    uses: Mapping[str, Condition] = {}
    # it has a meaning only beside this header, for example with this value
    needs: tuple[str, str] | None = None


# --- Values ---------------------------------------------------------------------------------------


def _key(value: bytes, bytes_max: int = KEY_BYTES_MAX) -> bytes:
    if len(value) > bytes_max:
        raise ValueError(f"longer than {bytes_max} bytes")
    return value


def _printable(bytes_max: int) -> Callable[[bytes], bytes]:
    def read(value: bytes) -> bytes:
        # the ids of requests begin with such a character
        if _has_control_character(_key(value, bytes_max)):
            raise ValueError("contains a control character")
        return value

    return read


def _tags(value: bytes) -> bytes:
    tags = [tag for tag in map(bytes.strip, value.split(b",")) if tag]
    if len(tags) > TAGS_MAX:
        raise ValueError(f"more than {TAGS_MAX} tags")
    if any(len(tag) > TAG_BYTES_MAX for tag in tags):
        raise ValueError(f"a tag is longer than {TAG_BYTES_MAX} bytes")
    return b",".join(tags)


def _storage(value: bytes) -> bytes:
    storage = _STORAGES.get(value.lower())
    if storage is None:
        raise ValueError("neither memory nor disk nor archive")
    return storage


def _task(value: bytes) -> bytes:
    if value and value != NEW_TASK and not is_task_id(value):
        raise ValueError("neither `new` nor the id of a task")
    return value


def _flag(value: bytes) -> bool:
    if value not in (b"", b"0", b"1"):
        raise ValueError("neither 1 nor 0")
    return value == b"1"


def _delay_ms(value: bytes) -> int:
    return header_milliseconds("mq9-delay", value, DELAY_S_MAX)


def _ttl_ms(value: bytes) -> int:
    return header_milliseconds("mq9-ttl", value, TTL_S_MAX)


# --- The table ------------------------------------------------------------------------------------

_ANY_PATH: Final = Trait.PLAIN | Trait.SIMPLE_TASK
_IN_NEW_TASK: Final = ("mq9-task", "new")


def _is_archived(options: SendOptions) -> bool:
    return options.storage == IN_ARCHIVE


# If an origin refuses several options of a message, its error names the first one of this table.
OPTIONS: Final = (
    Option(
        "mq9-priority",
        "tier",
        "low",
        Trait.SIMPLE_TASK | Trait.INHERITED | Trait.HIDDEN | Trait.BURST,
        tier_of,
    ),
    Option(
        "mq9-inherit-priority",
        "inherits_priority",
        "1",
        Trait.INHERITED,
        _flag,
    ),
    Option("mq9-key", "key", "status", Trait.HIDDEN | Trait.BURST, _key),
    Option("mq9-ttl", "ttl_ms", "60", Trait.HIDDEN | Trait.BURST, _ttl_ms),
    Option(
        "mq9-tags",
        "tags",
        "red,blue",
        Trait.SIMPLE_TASK | Trait.INHERITED | Trait.HIDDEN | Trait.BURST,
        _tags,
    ),
    Option(
        "mq9-msg-id",
        "idempotency_id",
        "order-7",
        _ANY_PATH | Trait.HIDDEN | Trait.BURST,
        _printable(MSG_ID_HEADER_BYTES_MAX),
    ),
    Option("mq9-capability", "capability", "translate", _ANY_PATH, bytes),
    Option("mq9-attempt-timeout", "attempts", "30", _ANY_PATH | Trait.INHERITED),
    Option("mq9-max-deliver", "attempts", "3", _ANY_PATH | Trait.INHERITED),
    Option("mq9-retry-delay", "attempts", "1,10", _ANY_PATH | Trait.INHERITED),
    Option(
        "mq9-fair-key",
        "fair_key",
        "customer-7",
        Trait.INHERITED,
        _printable(FAIR_KEY_BYTES_MAX),
    ),
    Option(
        "mq9-context",
        "context_bytes session_hash",
        "4096",
        Trait.PLAIN,
        uses={"context": attrgetter("context_bytes")},
        needs=("mq9-session", "chat~token"),
    ),
    Option(
        "mq9-task-group",
        "task_group task_index",
        "batch.1",
        Trait.OF_TASK | Trait.HIDDEN,
        uses={"task group": attrgetter("task_group")},
        needs=_IN_NEW_TASK,
    ),
    Option(
        "mq9-alternatives",
        "alternatives",
        "other.agent",
        Trait.OF_TASK | Trait.ADDRESSES | Trait.RECIPIENTS,
        uses={"alternatives": attrgetter("alternatives")},
        needs=_IN_NEW_TASK,
    ),
    Option(
        "mq9-task",
        "task",
        "new",
        Trait.SIMPLE_TASK | Trait.OF_TASK | Trait.HIDDEN,
        _task,
        uses={
            "new task": lambda options: options.task == NEW_TASK,
            "open task": lambda options: options.task and options.task != NEW_TASK,
        },
    ),
    Option(
        "mq9-signal",
        "signal",
        '{"name":"paid"}',
        Trait.OF_TASK,
        bytes,
        uses={"signal": attrgetter("signal")},
        needs=_IN_NEW_TASK,
    ),
    # An earlier release ignores the next two, because it compares no inputs.
    Option(
        USE_EXISTING_HEADER,
        "uses_existing",
        "1",
        Trait.SIMPLE_TASK | Trait.OF_TASK,
        _flag,
        needs=_IN_NEW_TASK,
    ),
    Option(
        DIGEST_HEADER,
        "input_digests",
        "5f1c09aa3e7b2d10c1d2e3f4a5b60a1b",
        Trait.SIMPLE_TASK | Trait.OF_TASK,
        read_digests,
        needs=_IN_NEW_TASK,
    ),
    Option(
        "mq9-start-within", "start_within_ms", "1", _ANY_PATH | Trait.OF_TASK, needs=_IN_NEW_TASK
    ),
    Option("mq9-if-generation", "if_generation", "1", Trait.OF_TASK, needs=("mq9-task", "t1")),
    Option(
        "mq9-session",
        "session",
        "chat",
        Trait.PLAIN | Trait.INHERITED | Trait.ADDRESSES | Trait.RECIPIENTS,
        uses={"session": attrgetter("session")},
    ),
    Option("mq9-imported", "is_imported", "1", Trait.PLAIN, needs=("mq9-session", "chat")),
    Option(
        "mq9-delay",
        "delay_ms",
        "10",
        Trait.HIDDEN,
        _delay_ms,
        uses={"delay": attrgetter("delay_ms")},
    ),
    Option(
        "mq9-debounce",
        "debounce",
        "document-7",
        read=bytes,
    ),
    Option("mq9-object", "reference", "id 1", Trait.PLAIN, uses={"file": attrgetter("reference")}),
    Option(
        "mq9-files",
        "files",
        "0 1 box",
        Trait.ADDRESSES,
        bytes,
        uses={"files": attrgetter("files")},
        needs=_IN_NEW_TASK,
    ),
    Option(
        "mq9-storage",
        "storage",
        "archive",
        Trait.SIMPLE_TASK | Trait.INHERITED,
        _storage,
        uses={"memory": lambda options: options.storage == IN_MEMORY, "archive": _is_archived},
    ),
)
# They concern only their own message. Each origin with options permits them, and they travel with
# the message.
ORDINARY: Final = tuple(option for option in OPTIONS if not option.uses and option.needs is None)


def headers_with(trait: Trait) -> tuple[str, ...]:
    """The names of the options with this trait, in lower case."""
    return tuple(option.header for option in OPTIONS if trait in option.traits)


def has_only(*fields: str) -> Callable[[SendOptions], bool]:
    """Return a predicate that is true if no option other than these fields is set.

    A fast path uses it to leave all other options, including future ones, to the general path.
    """
    others = attrgetter(*[name for name in SendOptions.__struct_fields__ if name not in fields])
    absent: object = others(NO_OPTIONS)
    return lambda options: absent == others(options)


def has_only_trait(trait: Trait) -> Callable[[SendOptions], bool]:
    """Return `has_only` for the options with this trait.

    The predicate ignores `needs_cleaning`, because an admitted message is already clean.
    """
    fields = [
        name for option in OPTIONS if trait in option.traits for name in option.fields.split()
    ]
    return has_only("needs_cleaning", *fields)


# --- Reading --------------------------------------------------------------------------------------

_READERS: Final = {
    option.header.encode(): (option.fields, option.read)
    for option in OPTIONS
    if option.read is not None
}


def read_options(values: Mapping[bytes, bytes], *, needs_cleaning: bool) -> SendOptions:
    """The options for these values of headers, without a file and a context.

    Raises INVALID_HEADER.
    """
    fields: dict[str, Any] = {"needs_cleaning": needs_cleaning}
    for name, value in values.items():
        if name in _READERS:
            field, read = _READERS[name]
            try:
                fields[field] = read(value)
            except ValueError as problem:
                raise _invalid(name.decode(), str(problem)) from None
    if not ATTEMPT_HEADERS.isdisjoint(values):
        fields["attempts"] = parse_attempts(values)
    options = SendOptions(**fields)
    if values.get(b"mq9-task-group"):
        options = _with_task_group(options, values[b"mq9-task-group"])
    if b"mq9-task" in values or b"mq9-session" in values:
        options = _with_conversation(options, values)
    return options


def _with_task_group(options: SendOptions, value: bytes) -> SendOptions:
    member = _TASK_GROUP.fullmatch(value)
    if member is None or options.task != NEW_TASK:
        raise _invalid("mq9-task-group", "GROUP.INDEX, for a message with `mq9-task: new`")
    if options.debounce:
        raise _invalid("mq9-debounce", "the tasks of a group would cancel each other")
    return options._replace(task_group=member[1], task_index=int(member[2]))


def _with_conversation(options: SendOptions, values: Mapping[bytes, bytes]) -> SendOptions:
    """Add the options that have a meaning only for tasks and sessions."""
    generation = _generation(values.get(b"mq9-if-generation", b""), options.task)
    alternatives = _alternatives(values.get(b"mq9-alternatives", b""), options.task)
    if conflict := _conflict_with_conversation(options):
        raise _invalid(conflict, "not possible for messages of tasks and sessions")
    start_within_ms = header_milliseconds(
        "mq9-start-within", values.get(b"mq9-start-within", b""), TTL_S_MAX
    )
    return options._replace(
        if_generation=generation,
        alternatives=alternatives,
        start_within_ms=start_within_ms or START_WITHIN_S_DEFAULT * 1000,
        session=split_token(values.get(b"mq9-session", b""))[0],
        is_imported=bool(values.get(b"mq9-imported")) and not options.task,
    )


def _generation(value: bytes, task: bytes) -> int:
    if not value:
        return -1
    if not is_number(value) or task in (b"", NEW_TASK):
        raise _invalid("mq9-if-generation", "a number, for a message to an existing task")
    return int(value)


def _alternatives(value: bytes, task: bytes) -> tuple[bytes, ...]:
    if not value:
        return ()
    addresses = tuple(
        split_token(address)[0] for address in map(bytes.strip, value.split(b",")) if address
    )
    if addresses and (len(addresses) > ALTERNATIVES_MAX or task != NEW_TASK):
        raise _invalid("mq9-alternatives", f"up to {ALTERNATIVES_MAX} addresses, for a new task")
    return addresses


def _conflict_with_conversation(options: SendOptions) -> str:
    """The option that could reorder, lose or replace a message of a task or a session, or empty."""
    if options.delay_ms and options.task != NEW_TASK:
        return "mq9-delay"
    if options.storage == IN_MEMORY:
        return "mq9-storage: memory"
    if options.task and options.key:
        return "mq9-key"
    return ""


def _invalid(header: str, reason: str) -> Mq9Error:
    return error("INVALID_HEADER", name=header, reason=reason)
