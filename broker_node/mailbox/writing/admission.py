"""`admit`: the one entrance of a message into a mailbox, a stream or a queue. Writers accept only its result, a `NewMessage`.

    message = admit(mailboxes, Offer(origin, source, address, header, reply, payload, author))

    1. parse the options, and remove the headers that only the broker may write     `prepare`
    2. reject what the origin does not permit, and what an older broker would ignore
    3. apply the grants of the author
    4. apply the content policy (screening.py)
    5. name the account whose share the message takes. The writer checks the room, because a duplicate needs none

The `Origin` says how each step applies. Code that needs the options before step 4, for example to find a file, calls `prepare`.
These steps run on the leader of the mailbox. The broker of the client decides about the grants for a request before it forwards
it: commands/gate.py asks `check_send` and `check_item` what the options need.

The options are the rows of mq9/protocol/options.py. Bursts of messages without options do not come here: see
`plain_idempotency_id`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from broker_node.access.control import AccessControl, ClientAccess, Need
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Choice, Mailbox, TaskOpening, Transfer
from broker_node.mailbox.writing import screening
from broker_node.storage.layout import owner_of_ids
from broker_node.storage.object_rows import Link
from mq9.access.principal import Author
from mq9.errors import Mq9Error, error
from mq9.policy.checks import Action, Finding
from mq9.policy.marks import quarantine_header, tagged
from mq9.protocol import headers
from mq9.protocol.broker_headers import STREAM_LINES, TASK_LINES, may_have_stream_lines
from mq9.protocol.headers import (
    cleaned,
    is_for_archive,
    parse_send_headers,
    with_lines,
    without_files,
    without_lines,
    without_object,
    without_task,
)
from mq9.protocol.message import StoredMessage
from mq9.protocol.options import (
    IN_ARCHIVE,
    NEW_TASK,
    NO_OPTIONS,
    OPTIONS,
    ORDINARY,
    Condition,
    SendOptions,
    Trait,
    headers_with,
)
from mq9.protocol.priority import NAMES

# --- Options ----------------------------------------------------------------------------------------------------------


class Use(NamedTuple):
    """A use of options that an origin must permit by its name."""

    header: str
    is_in: Condition


USES: Final = {
    name: Use(option.header, is_in) for option in OPTIONS for name, is_in in option.uses.items()
}
ALL_USES: Final = tuple(USES)
# The lowest level comes first, so that an error names the oldest feature that the cluster lacks.
_LEVELS: Final = sorted(
    (level for option in OPTIONS for level in option.levels), key=lambda each: each.level
)
_LEVEL_MAX: Final = _LEVELS[-1].level

# --- Origins ----------------------------------------------------------------------------------------------------------

Refusal = Callable[[], Mq9Error]


def invalid_header(name: str, reason: str) -> Refusal:
    """An entry for `Origin.refusals`."""
    return partial(error, "INVALID_HEADER", name=name, reason=reason)


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """Where messages come from, and how the steps of `admit` apply to them. An extension defines its own."""

    name: str  # for errors: "not possible in NAME"
    # Names in USES. None: the headers are no options, and `Offer.options` says how to store the message.
    permits: tuple[str, ...] | None
    # What the author needs now, for `Offer.address` (send) or for `Offer.subject`. None: the gate has decided.
    grant: Literal["send", "publish", "subscribe"] | None
    # Which lines of the content policy apply: see screening.py. None: the same content has passed them for this mailbox.
    policy: Literal["request", "again", "passed on"] | None
    is_clean: bool = False  # a broker has written or cleaned the headers
    # the message does not count for the rate limits, because it has counted or will count
    is_counted: bool = False
    is_for_source: bool = False  # `Offer.source` is the mailbox that gets the message
    can_review: bool = True  # the message can wait in a quarantine
    can_release: bool = False  # the operator takes messages out of a quarantine in this way
    keeps: tuple[str, ...] = ()  # if not empty, all other options in the headers are ignored
    # special errors for uses that it does not permit
    refusals: Mapping[str, Refusal] = field(default_factory=dict)
    refused: tuple[str, ...] = field(init=False)

    def __post_init__(self) -> None:
        assert {*(self.permits or ()), *self.refusals} <= USES.keys()
        names = dict.fromkeys((*self.refusals, *USES))
        object.__setattr__(
            self, "refused", tuple(name for name in names if name not in (self.permits or ()))
        )

    def check(self, options: SendOptions) -> None:
        """Raise an Mq9Error unless it permits these options."""
        for name in self.refused:
            if USES[name].is_in(options):
                refusal = self.refusals.get(name) or invalid_header(
                    USES[name].header, f"not possible in {self.name}"
                )
                raise refusal()

    def parse(self, header: bytes) -> SendOptions:
        """The options of a message, also for a broker that must decide where it goes. Raises an Mq9Error."""
        options = parse_send_headers(header)
        if self.keeps:
            options = SendOptions(**{name: getattr(options, name) for name in self.keeps})
        if self.refused:
            self.check(options)
        return options


_NOT_IN_V1: Final = "use the SEND of the current protocol"
_NOT_IN_SENDS: Final = "not possible in `sends`; use a SEND"
_NO_MAILBOX: Final = (
    "a file needs a known mailbox: choose it with AGENT.ROUTE, and send the same mq9-route-id"
)

CLIENT: Final = Origin(
    name="a SEND", permits=ALL_USES, grant=None, policy="request", is_for_source=True
)
# A SEND that a broker makes for a sender without a connection. It has cleaned the headers, and added its own.
RELAYED: Final = Origin(
    name="a SEND", permits=ALL_USES, grant=None, policy="request", is_for_source=True, is_clean=True
)
TO_AGENT: Final = Origin(
    name="AGENT.SEND",
    permits=tuple(name for name in USES if name != "file"),
    grant=None,
    policy="request",
    refusals={"file": partial(error, "INVALID_REQUEST", reason=_NO_MAILBOX)},
)
V1: Final = Origin(
    name="the v1 dialect",
    permits=("delay", "memory", "archive"),
    grant=None,
    policy="request",
    is_for_source=True,
    refusals={
        **dict.fromkeys(
            ("new task", "open task", "session"),
            invalid_header("mq9-task or mq9-session", _NOT_IN_V1),
        ),
        "file": invalid_header("mq9-object", _NOT_IN_V1),
    },
)
SENDS: Final = Origin(
    name="`sends`",
    permits=("new task", "alternatives", "session", "delay", "file", "files", "memory", "archive"),
    grant=None,
    policy="request",
    can_release=True,
    refusals={
        "context": invalid_header("mq9-context", _NOT_IN_SENDS),
        "task group": invalid_header("mq9-task-group", _NOT_IN_SENDS),
        "open task": invalid_header("mq9-task", "`sends` can open new tasks, and nothing else"),
    },
)
DEAD_LETTER: Final = Origin(
    name="a dead letter", permits=None, grant="send", policy="passed on", is_clean=True
)
# The events and the later messages of a task, for the session of its first message.
TASK_SESSION: Final = Origin(
    name="the session of a task", permits=None, grant="send", policy="passed on", is_clean=True
)
NEXT_AGENT: Final = Origin(
    name="a moved task",
    permits=None,
    grant="send",
    policy="passed on",
    is_clean=True,
    is_counted=True,
)
# The grants and the content policy for the session have applied to the original.
SESSION_COPY: Final = Origin(
    name="a copy for a session", permits=None, grant=None, policy=None, is_clean=True
)
BROKER: Final = Origin(
    name="a message of the broker", permits=None, grant=None, policy=None, is_clean=True
)

# --- Messages ---------------------------------------------------------------------------------------------------------


class Offer(msgspec.Struct):
    """A message that is not admitted yet. The steps change it."""

    origin: Origin
    source: Mailbox  # whose commit contains the message
    address: bytes  # of the mailbox that gets it
    header: bytes
    reply: bytes
    payload: bytes
    author: Author | None = None  # None: no access control
    request: screening.Request | None = None  # for the policy "request"
    options: SendOptions = NO_OPTIONS
    is_owner: bool = False  # the author has the owner token of the mailbox
    account: str | None = None  # as in a `Transfer`; None: the author
    subject: bytes = b""  # of a publication
    came_from: bytes = b""  # for the policy "passed on", if that is not `source`
    id_scope: bytes = b""  # separates the idempotency ids of senders with the same author
    link: Link | None = None  # to its file
    beginning: bytes = b""  # of this file, for the policy "request"
    opening: TaskOpening | None = None
    # from the content policy: no line applies, or it is a duplicate and is not stored
    is_exempt: bool = False
    is_prepared: bool = False
    files: tuple[Link, ...] = ()  # those in mq9-files
    beginnings: tuple[bytes, ...] = ()  # of these files, for the policy "request"
    is_upload_in_source: bool = False  # the sender of its file did not know the address
    choice: Choice | None = None  # for the task that a SEND opens


class NewMessage(msgspec.Struct, frozen=True, gc=False):
    """A message that may be stored. Only this module creates one."""

    address: bytes
    header: bytes
    reply: bytes
    payload: bytes
    options: SendOptions
    author: Author | None = None
    account: str = ""
    link: Link | None = None
    opening: TaskOpening | None = None
    files: tuple[Link, ...] = ()
    is_held: bool = False  # it has become a dead letter, and `address` is the quarantine
    choice: Choice | None = None

    def transfer(self) -> Transfer:
        """The form in which it goes to another mailbox: see `from_transfer`."""
        options = self.options
        return Transfer(
            self.address,
            self.header,
            self.reply,
            self.payload,
            tier=options.tier,
            key=options.key,
            delay_ms=options.delay_ms,
            ttl_ms=options.ttl_ms,
            tags=options.tags,
            idempotency_id=options.idempotency_id,
            opening=self.opening,
            account=self.account,
            link=self.link,
            author=self.author,
            files=self.files,
        )


def admit(mailboxes: Mailboxes, offer: Offer) -> NewMessage:
    """Run all steps. Raises an Mq9Error, or NotLoaded until the model of the content policy has read the message."""
    if not offer.is_prepared and (offer.header or offer.origin.grant):
        prepare(mailboxes, offer)
    return (
        _admitted(offer)
        if mailboxes.access.checks is None or offer.is_exempt
        else admit_all(mailboxes, (offer,))[0]
    )


def admit_all(mailboxes: Mailboxes, offers: Sequence[Offer]) -> list[NewMessage]:
    """`admit` for the messages of one request. If one is rejected, all are."""
    for offer in offers:
        if not offer.is_prepared:
            prepare(mailboxes, offer)
    if mailboxes.access.checks is None:
        return list(map(_admitted, offers))
    found = screening.find(mailboxes, offers)
    messages = list(map(_marked, map(_admitted, offers), found))
    if any(found) and (request := offers[0].request) is not None:
        screening.record(request, [finding for findings in found for finding in findings])
    return messages


def prepare(mailboxes: Mailboxes, offer: Offer) -> SendOptions:
    """Steps 1 to 3. Returns `offer.options`. Raises an Mq9Error."""
    origin, header = offer.origin, offer.header
    if header and origin.permits is not None:
        offer.options = options = origin.parse(header)
        if options.needs_cleaning and not origin.is_clean:
            offer.header = (
                without_lines(cleaned(header), TASK_LINES) if options.task else cleaned(header)
            )
        if options.files or options.storage:
            _check_files_and_storage(offer, options)
        if (level := mailboxes.owner.feature_level) < _LEVEL_MAX:
            _check_level(level, origin, options)
        if offer.author is not None and options.idempotency_id:
            owned = owner_of_ids(offer.author.name) + offer.id_scope + options.idempotency_id
            offer.options = replace(options, idempotency_id=owned)
    elif header and not origin.is_clean:
        if may_have_stream_lines(header):
            header = without_lines(header, STREAM_LINES)
        offer.header = foreign_header(header) if b"9-" in header else header
    if offer.author is not None and origin.grant is not None:
        _check_grant(mailboxes.access, offer, offer.author)
    offer.is_prepared = True
    return offer.options


def _check_files_and_storage(offer: Offer, options: SendOptions) -> None:
    if options.files and options.task != NEW_TASK:
        raise error(
            "INVALID_HEADER",
            name="mq9-files",
            reason="only for a message with `mq9-task: new`, and for a result",
        )
    if (
        options.storage == IN_ARCHIVE
        and offer.origin.is_for_source
        and offer.source.definition.memory
    ):
        raise error(
            "INVALID_HEADER",
            name="mq9-storage",
            reason="this mailbox has no archive, because it is in memory",
        )


def foreign_header(header: bytes) -> bytes:
    """The clean header block of a message that cannot have a file here."""
    return without_files(without_object(cleaned(header)))


def attach(mailboxes: Mailboxes, offer: Offer, link: Link | None, beginning: bytes) -> None:
    """Give a prepared message its file. The conditions of grants apply to its size. Raises FORBIDDEN.

    Without `link`, the message is a duplicate. The broker has not checked its reference, and its session can still get a copy.
    """
    offer.link, offer.beginning = link, beginning
    if link is None:
        offer.header, offer.options = (
            without_object(offer.header),
            replace(offer.options, reference=b""),
        )
    else:
        _check_recipients(mailboxes.access, offer, is_counted=True)


def attach_files(
    mailboxes: Mailboxes, offer: Offer, links: tuple[Link, ...], beginnings: tuple[bytes, ...]
) -> None:
    """`attach` for the files in mq9-files."""
    offer.files, offer.beginnings = links, beginnings
    _check_recipients(mailboxes.access, offer, is_counted=True)


def copy_for_session(
    origin: Origin, source: Mailbox, message: NewMessage, session: bytes, lines: bytes = b""
) -> Offer:
    """The copy of a message for a session. `lines` contains additional header lines."""
    header = without_files(message.header) if message.options.files else message.header
    header = with_lines(without_task(header), b"mq9-to: %b\r\n" % message.address + lines)
    options = SendOptions(message.options.tier, tags=message.options.tags)
    return Offer(
        origin,
        source,
        session,
        header,
        message.reply,
        message.payload,
        author=message.author,
        options=options,
        link=message.link,
    )


def _check_level(level: int, origin: Origin, options: SendOptions) -> None:
    for each in _LEVELS:
        if (
            level < each.level
            and each.is_in(options)
            and (origin.is_for_source or not each.is_of_target)
        ):
            raise error("UNAVAILABLE", reason=f"{each.text} the newest release on all brokers")


def _admitted(offer: Offer) -> NewMessage:
    author, account = offer.author, offer.account
    if account is None:
        account = "" if author is None else author.name
    return NewMessage(
        offer.address,
        offer.header,
        offer.reply,
        offer.payload,
        options=offer.options,
        author=author,
        account=account,
        link=offer.link,
        opening=offer.opening,
        files=offer.files,
        choice=offer.choice,
    )


def _marked(message: NewMessage, findings: list[Finding]) -> NewMessage:
    """The message with the tags of the content policy, or its dead letter for the quarantine."""
    if not findings:
        return message
    header, tags = tagged(message.header, message.options.tags, findings)
    held = [finding for finding in findings if finding.action is Action.QUARANTINE]
    if not held:
        return replace(message, header=header, options=replace(message.options, tags=tags))
    # It asks for no context, because the reviewer may not be able to read the session.
    header = quarantine_header(
        cleaned(header), message.address, message.author.name if message.author else "", held
    )
    options = SendOptions(message.options.tier, tags=tags)
    return replace(
        message, address=held[0].check.into, header=header, options=options, is_held=True
    )


# --- Grants -----------------------------------------------------------------------------------------------------------

_names_others: Final = headers.lines(*headers_with(Trait.RECIPIENTS)).search


def _others(options: SendOptions) -> tuple[bytes, ...]:
    """The other mailboxes that get the message: its session, and the agents that can get the task instead."""
    return (options.session, *options.alternatives) if options.session else options.alternatives


def _check_grant(access: AccessControl, offer: Offer, author: Author) -> None:
    grant, is_counted = offer.origin.grant, offer.origin.is_counted
    if grant == "send":
        _check_recipients(access, offer, is_counted=is_counted)
    elif grant == "publish":
        access.check_publication(author, offer.subject, len(offer.payload), is_counted=is_counted)
    elif (refusal := access.refusal(author, (Need("subscribe", offer.subject),))) is not None:
        raise error("FORBIDDEN", reason=refusal.reason)


def _check_recipients(access: AccessControl, offer: Offer, *, is_counted: bool) -> None:
    size_bytes, priority = (
        len(offer.payload) if offer.link is None else offer.link.size,
        NAMES[offer.options.tier],
    )
    size_bytes += sum([each.size for each in offer.files])
    access.check_later(
        offer.author,
        offer.address,
        size_bytes,
        priority,
        is_counted=is_counted,
        is_owner=offer.is_owner,
    )
    for address in _others(offer.options):
        access.check_later(offer.author, address, size_bytes, priority, is_counted=True)


def priority_in(header: bytes) -> str:
    """The priority of a message, as grants name it."""
    return NAMES[parse_send_headers(header).tier] if header else "normal"


def needs_grants(header: bytes) -> bool:
    """Whether the options of a SEND can need more than the grant to send to its mailbox."""
    return _names_others(header) is not None or is_for_archive(header)


def check_send(
    access: ClientAccess, address: bytes, header: bytes, size_bytes: int, *, is_owner: bool
) -> None:
    """Raise FORBIDDEN unless the client has these other grants. `is_owner`: it has the owner token for `address`."""
    options = parse_send_headers(header) if _names_others(header) else NO_OPTIONS
    _check_each(access, _others(options), options, size_bytes)
    if is_for_archive(header):  # the mailbox keeps the message for years
        access.check("manage", address, is_owner=is_owner)
    # a sender could read a session in this way. The leader of the session verifies the token
    if options.context_bytes:
        access.check("receive", options.session, is_owner=bool(options.session_hash))


def check_item(access: ClientAccess, address: bytes, header: bytes, size_bytes: int) -> None:
    """Raise FORBIDDEN unless the client has all grants for an item of `sends`."""
    options = parse_send_headers(header)
    _check_each(access, (address, *_others(options)), options, size_bytes)


def _check_each(
    access: ClientAccess, addresses: tuple[bytes, ...], options: SendOptions, size_bytes: int
) -> None:
    for address in addresses:
        access.check_message(address, size_bytes, NAMES[options.tier])
        if options.storage == IN_ARCHIVE:
            access.check("manage", address)


# --- Messages that were admitted, and have waited in a row ------------------------------------------------------------

# A transfer has no field for these options.
_ONLY_IN_HEADER: Final = [
    option for option in ORDINARY if option.fields not in Transfer.__struct_fields__
]
_may_have_them: Final = headers.lines(*[option.header for option in _ONLY_IN_HEADER]).search


def stored_options(header: bytes) -> SendOptions:
    """The options in the header block of a stored message. Earlier releases accepted any value in mq9-context."""
    return parse_send_headers(cleaned(header))


def from_transfer(transfer: Transfer) -> NewMessage:
    """The message of a transfer. Of the options in its headers, only the ordinary ones without a field apply."""
    options = SendOptions(
        transfer.tier,
        transfer.key,
        transfer.delay_ms,
        transfer.ttl_ms,
        transfer.tags,
        transfer.idempotency_id,
    )
    if transfer.header and _may_have_them(transfer.header):
        with suppress(Mq9Error):  # an earlier release has stored a header that it did not know
            parsed = parse_send_headers(transfer.header)
            options = replace(
                options, **{each.fields: getattr(parsed, each.fields) for each in _ONLY_IN_HEADER}
            )
    return NewMessage(transfer.address, transfer.header, transfer.reply, transfer.payload, options)


def from_delayed(mailbox: Mailbox, delayed: StoredMessage) -> NewMessage:
    """A delayed message that is due."""
    options = replace(stored_options(delayed.header), key=delayed.key, tags=delayed.tags)
    return NewMessage(mailbox.address, delayed.header, delayed.reply, delayed.payload, options)
