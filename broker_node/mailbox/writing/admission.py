"""`admit` is the one entrance of a message into a mailbox, a stream or a queue.

    message = admit(mailboxes, Offer(origin, source, address, header, reply, payload, author))

Writers accept only its result, a `NewMessage`, so no way into a mailbox can skip these steps:

1. Parse the options (mq9/protocol/options.py), and remove headers that only a broker may write.
2. Reject options that are mistyped or not permitted.
3. Apply the grants of the author.
4. Apply the content policy (screening.py).
5. Name the account whose share the message takes.

The `Origin` says how each step applies. Code that needs the options before step 4, for example to
find a file, calls `prepare`, which runs steps 1 to 3. The capacity is not checked here but by the
writer, because a duplicate needs none.

These steps run on the leader of the mailbox. The grants for a request are decided earlier, by the
broker of the client, before it forwards the request: commands/gate.py calls `check_send` and
`check_item` for the grants that the options need.

Bursts of messages without options do not come here: see `plain_idempotency_id`.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from broker_node.access.control import AccessControl, ClientAccess, Need
from broker_node.access.guards import GuardTicket
from broker_node.access.rules.principal import Author
from broker_node.access.searches import SearchTicket
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox, RoutingChoice, TaskOpening, Transfer
from broker_node.mailbox.writing import screening
from broker_node.policy.checks import Action, Finding
from broker_node.policy.marks import quarantine_header, tagged, with_tags
from broker_node.storage.layout import owner_of_ids
from broker_node.storage.object_rows import ObjectLink
from mq9.errors import Mq9Error, error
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
from mq9.protocol.unknown_headers import refusal_of

# --- Options --------------------------------------------------------------------------------------


class Use(NamedTuple):
    """A use of options that an origin must permit by its name."""

    header: str  # the header that an error names
    is_in: Condition  # tests whether the options of a message have this use


USES: Final = {
    name: Use(option.header, is_in) for option in OPTIONS for name, is_in in option.uses.items()
}
ALL_USES: Final = tuple(USES)

# --- Origins --------------------------------------------------------------------------------------

Refusal = Callable[[], Mq9Error]  # creates the error for a use that is not permitted


def invalid_header(name: str, reason: str) -> Refusal:
    """Return an entry for `Origin.refusals` that rejects a header with INVALID_HEADER."""
    return partial(error, "INVALID_HEADER", name=name, reason=reason)


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """A way on which messages arrive, and how the steps of `admit` apply to them.

    The origins of the core follow below. An extension defines its own.
    """

    name: str  # for errors: "not possible in NAME"
    # The permitted names in USES. None means that the headers are not parsed as options, and that
    # `Offer.options` says how to store the message.
    permits: tuple[str, ...] | None
    # The grant that the author needs now: "send" for `Offer.address`, the others for
    # `Offer.subject`. None means that the gate has already decided.
    grant: Literal["send", "publish", "subscribe"] | None
    # Which lines of the content policy apply: see screening.py. None means that the same content
    # has already passed them for this mailbox.
    policy: Literal["request", "again", "passed on"] | None
    # A client has just written the headers, so a mistyped one is refused. Stored ones never are.
    is_request: bool = False
    # The author's request is still running, so the groups of its own token count, and not those of
    # the latest login. The policy "request" implies this.
    is_running: bool = False
    is_clean: bool = False  # a broker has written or cleaned the headers
    # The rate limits count the message at another time, so `admit` must not count it too.
    is_counted: bool = False
    is_for_source: bool = False  # `Offer.source` is the mailbox that gets the message
    is_import: bool = False  # with the policy "again": no guard has seen the message
    can_review: bool = True  # the message can wait in a quarantine
    can_release: bool = False  # the operator takes messages out of a quarantine in this way
    keeps: tuple[str, ...] = ()  # if not empty, only these fields of the parsed options apply
    # Errors that replace the default one for a use that is not permitted.
    refusals: Mapping[str, Refusal] = field(default_factory=dict)
    # All uses that are not permitted. Those in `refusals` come first, so their errors win.
    refused: tuple[str, ...] = field(init=False)

    def __post_init__(self) -> None:
        permitted = self.permits or ()
        assert {*permitted, *self.refusals} <= USES.keys()
        names = dict.fromkeys((*self.refusals, *USES))
        refused = tuple(name for name in names if name not in permitted)
        object.__setattr__(self, "refused", refused)  # The class is frozen.

    def check(self, options: SendOptions) -> None:
        """Raise an Mq9Error unless this origin permits the options."""
        for name in self.refused:
            if USES[name].is_in(options):
                refusal = self.refusals.get(name) or invalid_header(
                    USES[name].header, f"not possible in {self.name}"
                )
                raise refusal()

    def parse(self, header: bytes) -> SendOptions:
        """Return the options in a header block. Raises an Mq9Error if they are not permitted.

        A broker that must decide where a message goes also calls this, ahead of `admit`.
        """
        options = parse_send_headers(header)
        if self.keeps:
            options = SendOptions(**{name: getattr(options, name) for name in self.keeps})
        if self.refused:
            self.check(options)
        if options.has_unknown and self.is_request and (refusal := refusal_of(header)):
            raise refusal
        return options


_NOT_IN_V1: Final = "use the SEND of the current protocol"
_NOT_IN_SENDS: Final = "not possible in `sends`; use a SEND"
_NO_MAILBOX: Final = (
    "a file needs a known mailbox: choose it with AGENT.ROUTE, and send the same mq9-route-id"
)

CLIENT: Final = Origin(
    name="a SEND",
    permits=ALL_USES,
    grant=None,
    policy="request",
    is_request=True,
    is_for_source=True,
)
# A SEND that a broker makes for a sender without a connection. That broker has cleaned the headers,
# and added its own.
RELAYED: Final = Origin(
    name="a SEND", permits=ALL_USES, grant=None, policy="request", is_for_source=True, is_clean=True
)
TO_AGENT: Final = Origin(
    name="AGENT.SEND",
    permits=tuple(name for name in USES if name != "file"),
    grant=None,
    policy="request",
    is_request=True,
    refusals={"file": partial(error, "INVALID_REQUEST", reason=_NO_MAILBOX)},
)
V1: Final = Origin(
    name="the v1 dialect",
    permits=("delay", "memory", "archive"),
    grant=None,
    policy="request",
    is_request=True,
    is_for_source=True,
    refusals={
        **dict.fromkeys(
            ("new task", "open task", "session"),
            invalid_header("mq9-task or mq9-session", _NOT_IN_V1),
        ),
        "file": invalid_header("mq9-object", _NOT_IN_V1),
    },
)
# The messages in the field `sends` of an ACK or a TASK.UPDATE.
SENDS: Final = Origin(
    name="`sends`",
    permits=("new task", "alternatives", "session", "delay", "file", "files", "memory", "archive"),
    grant=None,
    policy="request",
    is_request=True,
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
# The letter stays with its mailbox, whose grants and content policy have applied to the message.
OWN_LETTER: Final = Origin(
    name="a mailbox's own dead letter", permits=None, grant=None, policy=None, is_clean=True
)
# The events and the later messages of a task, for the session of its first message.
TASK_SESSION: Final = Origin(
    name="the session of a task", permits=None, grant="send", policy="passed on", is_clean=True
)
# A task that leaves its agent for another one.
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

# --- Messages -------------------------------------------------------------------------------------


class Offer(msgspec.Struct):
    """A message that is not admitted yet. The steps of `admit` change it in place."""

    origin: Origin
    source: Mailbox  # the mailbox whose commit contains the message
    address: bytes  # of the mailbox that gets the message
    header: bytes
    reply: bytes
    payload: bytes
    author: Author | None = None  # None: there is no access control
    request: screening.Request | None = None  # for the policy "request"
    options: SendOptions = NO_OPTIONS
    is_owner: bool = False  # the author has the owner token of the mailbox
    account: str | None = None  # as in `Transfer.account`; None: the account of the author
    subject: bytes = b""  # of a publication
    came_from: bytes = b""  # for the policy "passed on": the earlier mailbox, if not `source`
    id_scope: bytes = b""  # separates the idempotency ids of senders with the same author
    link: ObjectLink | None = None  # to the file in mq9-object
    beginning: bytes = b""  # the first bytes of this file, for the policy "request"
    opening: TaskOpening | None = None
    # The content policy is skipped: no line applies, or the message is a duplicate.
    is_exempt: bool = False
    is_prepared: bool = False  # `prepare` has run
    files: tuple[ObjectLink, ...] = ()  # links to the files in mq9-files
    beginnings: tuple[bytes, ...] = ()  # the first bytes of these files, for the policy "request"
    # The file was uploaded to `source`, because its sender did not know the address.
    is_upload_in_source: bool = False
    choice: RoutingChoice | None = None  # the routing decision for the task that a SEND opens
    # Without a `request`: the caller can wait for a guard, and then returns with this ticket.
    guard_ticket: GuardTicket | None = None
    is_from_worker: bool = False  # The content has not met the guard of `source`.
    can_hold_task: bool = False  # The caller respects `NewMessage.letter`.
    # Without a `guard_ticket`: the caller can wait for a long search, though not for a guard.
    search_ticket: SearchTicket | None = None


class NewMessage(msgspec.Struct, frozen=True, gc=False):
    """A message that may be stored. Only this module creates one."""

    address: bytes
    header: bytes
    reply: bytes
    payload: bytes
    options: SendOptions
    author: Author | None = None
    account: str = ""
    link: ObjectLink | None = None
    opening: TaskOpening | None = None
    files: tuple[ObjectLink, ...] = ()
    is_held: bool = False  # the content policy holds it for a review; `address` is the quarantine
    choice: RoutingChoice | None = None
    # For the quarantine, if the message opens a task that must wait for a review.
    letter: Transfer | None = None

    def transfer(self) -> Transfer:
        """Return the message as a transfer to another mailbox. `from_transfer` restores it."""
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
    """Run all steps, and return the message that may be stored.

    Raises an Mq9Error, or NotLoaded until the model and the guard have read the message.
    """
    # Without headers and without a grant to check, `prepare` would have nothing to do.
    if not offer.is_prepared and (offer.header or offer.origin.grant):
        prepare(mailboxes, offer)
    if mailboxes.access.checks is None or offer.is_exempt:
        return _admitted(offer)
    return admit_all(mailboxes, (offer,))[0]


def admit_all(mailboxes: Mailboxes, offers: Sequence[Offer]) -> list[NewMessage]:
    """Admit the messages of one request. If one of them is rejected, all are."""
    for offer in offers:
        if not offer.is_prepared:
            prepare(mailboxes, offer)
    if mailboxes.access.checks is None:
        return list(map(_admitted, offers))

    findings_by_offer = screening.find(mailboxes, offers)
    messages = list(map(_apply_findings, map(_admitted, offers), findings_by_offer))
    request = offers[0].request if any(findings_by_offer) else None
    if request is not None:
        screening.record(request, [each for findings in findings_by_offer for each in findings])
    return messages


def prepare(mailboxes: Mailboxes, offer: Offer) -> SendOptions:
    """Run steps 1 to 3 on the offer, and return its options. Raises an Mq9Error."""
    origin, header = offer.origin, offer.header
    if header and origin.permits is not None:
        offer.options = options = origin.parse(header)
        if options.needs_cleaning and not origin.is_clean:
            offer.header = (
                without_lines(cleaned(header), TASK_LINES) if options.task else cleaned(header)
            )
        if options.files or options.storage:
            _check_files_and_storage(offer, options)
        if offer.author is not None and options.idempotency_id:
            # Ids belong to users. Otherwise one could suppress the message of another, by using
            # its id first.
            owned_id = owner_of_ids(offer.author.name) + offer.id_scope + options.idempotency_id
            offer.options = replace(options, idempotency_id=owned_id)
    elif header and not origin.is_clean:
        # The headers are no options, but they must not pose as those of a broker.
        if may_have_stream_lines(header):
            header = without_lines(header, STREAM_LINES)
        # This quick test finds "mq9-" in any letter case, and spares other headers the cleaning.
        may_have_mq9_header = b"9-" in header
        offer.header = foreign_header(header) if may_have_mq9_header else header

    if offer.author is not None and origin.grant is not None:
        _check_grant(_access_of(mailboxes.access, offer), offer)
    offer.is_prepared = True
    return offer.options


def _check_files_and_storage(offer: Offer, options: SendOptions) -> None:
    """Raise INVALID_HEADER if mq9-files or mq9-storage cannot apply to this message."""
    if options.files and options.task != NEW_TASK:
        raise error(
            "INVALID_HEADER",
            name="mq9-files",
            reason="only for a message with `mq9-task: new`, and for a result",
        )
    wants_archive_in_source = options.storage == IN_ARCHIVE and offer.origin.is_for_source
    if wants_archive_in_source and offer.source.definition.memory:
        raise error(
            "INVALID_HEADER",
            name="mq9-storage",
            reason="this mailbox has no archive, because it is in memory",
        )


def foreign_header(header: bytes) -> bytes:
    """Return the cleaned header block of a message that cannot have a file in this broker."""
    return without_files(without_object(cleaned(header)))


def attach(mailboxes: Mailboxes, offer: Offer, link: ObjectLink | None, beginning: bytes) -> None:
    """Give a prepared message its file, and apply the grants to its size. Raises FORBIDDEN.

    Without `link`, the message is a duplicate, whose reference the broker has not checked. The
    reference is removed, because the session of the message can still get a copy.
    """
    offer.link, offer.beginning = link, beginning
    if link is None:
        offer.header = without_object(offer.header)
        offer.options = replace(offer.options, reference=b"")
    elif access := _access_of(mailboxes.access, offer):
        _check_recipients(access, offer, is_counted=True)


def attach_files(
    mailboxes: Mailboxes, offer: Offer, links: tuple[ObjectLink, ...], beginnings: tuple[bytes, ...]
) -> None:
    """Like `attach`, for the files in mq9-files."""
    offer.files, offer.beginnings = links, beginnings
    if access := _access_of(mailboxes.access, offer):
        _check_recipients(access, offer, is_counted=True)


def with_policy_tags(message: NewMessage, added: Sequence[bytes]) -> NewMessage:
    """Return the message with the tags of content that accompanies it. Raises INVALID_HEADER."""
    if not added:
        return message
    header, tags = with_tags(message.header, message.options.tags, added)
    return replace(message, header=header, options=replace(message.options, tags=tags))


def copy_for_session(
    origin: Origin, source: Mailbox, message: NewMessage, session: bytes, lines: bytes = b""
) -> Offer:
    """Return the copy of a message for a session. `lines` contains additional header lines."""
    header = without_files(message.header) if message.options.files else message.header
    if message.options.reference and message.link is None:
        header = without_object(header)  # A session cannot keep a file of another cluster.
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


def _admitted(offer: Offer) -> NewMessage:
    """Run step 5, and turn the offer into a message."""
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


def _apply_findings(message: NewMessage, findings: list[Finding]) -> NewMessage:
    """Return the message with the tags of the content policy, or its letter for the quarantine."""
    if not findings:
        return message
    header, tags = tagged(message.header, message.options.tags, findings)
    held = [finding for finding in findings if finding.action is Action.QUARANTINE]
    message = replace(message, header=header, options=replace(message.options, tags=tags))
    if not held:
        return message

    # The letter asks for no context, because the reviewer may not be able to read the session.
    author_name = message.author.name if message.author else ""
    header = quarantine_header(cleaned(header), message.address, author_name, held)
    options = SendOptions(message.options.tier, tags=tags)
    letter = replace(
        message, address=held[0].line.into, header=header, options=options, is_held=True
    )
    return replace(message, letter=letter.transfer()) if message.options.task else letter


# --- Grants ---------------------------------------------------------------------------------------

_names_other_recipients: Final = headers.lines(*headers_with(Trait.RECIPIENTS)).search


def _other_recipients(options: SendOptions) -> tuple[bytes, ...]:
    """Return the other mailboxes that can get a message: its session and its alternatives."""
    return (options.session, *options.alternatives) if options.session else options.alternatives


def _access_of(control: AccessControl, offer: Offer) -> ClientAccess | None:
    """Return what the author of a message may do now; None permits everything."""
    if offer.origin.is_running or offer.origin.policy == "request":
        return control.access_of_requester(offer.author)
    return control.access_of_author(offer.author)


def _check_grant(access: ClientAccess | None, offer: Offer) -> None:
    """Raise an Mq9Error unless the author has the grant that the origin names."""
    if access is None:
        return
    grant, is_counted = offer.origin.grant, offer.origin.is_counted
    if grant == "send":
        _check_recipients(access, offer, is_counted=is_counted)
    elif grant == "publish":
        access.check_publication(offer.subject, len(offer.payload), is_counted=is_counted)
    else:
        refusal = access.refusal((Need("subscribe", offer.subject),))
        if refusal is not None:
            raise error("FORBIDDEN", reason=refusal.reason)


def _check_recipients(access: ClientAccess, offer: Offer, *, is_counted: bool) -> None:
    """Raise an Mq9Error unless the author may send the message and its files to each recipient."""
    priority = NAMES[offer.options.tier]
    size_bytes = len(offer.payload) if offer.link is None else offer.link.size
    size_bytes += sum([each.size for each in offer.files])
    access.check_later(
        offer.address, size_bytes, priority, is_counted=is_counted, is_owner=offer.is_owner
    )
    for address in _other_recipients(offer.options):
        access.check_later(address, size_bytes, priority, is_counted=True)


def priority_in(header: bytes) -> str:
    """Return the priority of a message, as grants name it."""
    return NAMES[parse_send_headers(header).tier] if header else "normal"


def needs_grants(header: bytes) -> bool:
    """Return whether the options of a SEND can need more than the grant to send to its mailbox."""
    return _names_other_recipients(header) is not None or is_for_archive(header)


def check_send(
    access: ClientAccess, address: bytes, header: bytes, size_bytes: int, *, is_owner: bool
) -> None:
    """Raise FORBIDDEN unless the client has the additional grants that the options of a SEND need.

    `is_owner` says that the client has the owner token for `address`.
    """
    options = parse_send_headers(header) if _names_other_recipients(header) else NO_OPTIONS
    _check_each(access, _other_recipients(options), options, size_bytes)
    if is_for_archive(header):  # The mailbox would keep the message for years.
        access.check("manage", address, is_owner=is_owner)
    if options.context_bytes:
        # A sender could otherwise read a session, by sending itself a message with a context.
        # The leader of the session verifies the owner token.
        access.check("receive", options.session, is_owner=bool(options.session_hash))


def check_item(access: ClientAccess, address: bytes, header: bytes, size_bytes: int) -> None:
    """Raise FORBIDDEN unless the client has all grants for an item of `sends`."""
    options = parse_send_headers(header)
    _check_each(access, (address, *_other_recipients(options)), options, size_bytes)


def _check_each(
    access: ClientAccess, addresses: tuple[bytes, ...], options: SendOptions, size_bytes: int
) -> None:
    for address in addresses:
        access.check_message(address, size_bytes, NAMES[options.tier])
        if options.storage == IN_ARCHIVE:
            access.check("manage", address)


# --- Messages that were admitted, and have waited in a row ----------------------------------------

# A transfer has no field for these options.
_ONLY_IN_HEADER: Final = [
    option for option in ORDINARY if option.fields not in Transfer.__struct_fields__
]
_may_have_header_options: Final = headers.lines(*[each.header for each in _ONLY_IN_HEADER]).search


def stored_options(header: bytes) -> SendOptions:
    """Return the options in the header block of a stored message.

    The block is cleaned first, because earlier releases accepted any value in mq9-context.
    """
    return parse_send_headers(cleaned(header))


def from_transfer(transfer: Transfer) -> NewMessage:
    """Return the message of a transfer, which was admitted at its source.

    Its options come from the fields of the transfer. The headers supply only the ordinary options
    that have no such field.
    """
    options = SendOptions(
        transfer.tier,
        transfer.key,
        transfer.delay_ms,
        transfer.ttl_ms,
        transfer.tags,
        transfer.idempotency_id,
    )
    if transfer.header and _may_have_header_options(transfer.header):
        with suppress(Mq9Error):  # An earlier release may have stored a header unchecked.
            parsed = parse_send_headers(transfer.header)
            options = replace(
                options, **{each.fields: getattr(parsed, each.fields) for each in _ONLY_IN_HEADER}
            )
    return NewMessage(
        transfer.address,
        transfer.header,
        transfer.reply,
        transfer.payload,
        options,
        transfer.author,
    )


def from_delayed(mailbox: Mailbox, delayed: StoredMessage) -> NewMessage:
    """Return the message to store for a delayed one that has become due."""
    options = replace(stored_options(delayed.header), key=delayed.key, tags=delayed.tags)
    return NewMessage(mailbox.address, delayed.header, delayed.reply, delayed.payload, options)
