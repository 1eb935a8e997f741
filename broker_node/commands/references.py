"""Finds and checks the objects that a request names in the headers mq9-object and mq9-files.

With mq9-object, the message, result or snapshot is only a *reference* in JSON to an uploaded object
(mailbox/files.py). Readers follow the reference, but the broker keeps the object in the
header, and the content policy reads that one. Invariant: both name the same object.

mq9-files lists further objects, to which references inside a value point.

The *beginning* of an object is its first bytes, which the content policy reads. A *link* is the row
that keeps an object for a message or a task.
"""

import re
from collections.abc import Callable
from functools import partial
from typing import Final, Literal, NamedTuple

import msgspec

from broker_node.access.rules.principal import OPERATOR_NAME
from broker_node.commands.content import TaskScreening
from broker_node.commands.request import Request
from broker_node.commands.search_order import pause
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.update_terms import TaskUpdate
from broker_node.mailbox.writing.admission import Offer, attach, attach_files
from broker_node.mailbox.writing.screening import run_check
from broker_node.mailbox.writing.transfers import ObjectInquiry, ObjectReply
from broker_node.policy.checks import is_sealed_message, is_sealed_value
from broker_node.policy.references import references_in
from broker_node.storage.object_rows import ObjectLink, object_digest
from mq9.common.config.limits import OBJECT_PARTS_MAX, TASK_FILES_MAX, TASK_SNAPSHOT_BYTES_MAX
from mq9.common.files.json_depth import shallow
from mq9.errors import Mq9Error, error
from mq9.protocol.headers import files_in, lines, object_in

is_object_id: Final = re.compile(rb"[0-9a-f]{32}").fullmatch
_ID_AND_COUNT: Final = re.compile(rb"([0-9a-f]{32}) ([0-9]{1,9})")
_FILE: Final = re.compile(rb" ?([0-9a-f]{32}) ([0-9]{1,9}) ([^\s~]{1,512})")
may_name_files: Final = lines("mq9-files").search
_is_sha256: Final = re.compile(r"[0-9a-f]{64}").fullmatch
_LARGE_FILE_BYTES: Final = 32 * 1024  # After reading one, a request yields to others.


class _Reference(msgspec.Struct, forbid_unknown_fields=True):
    """A reference. Other fields are errors, because the content policy would not read them."""

    id: str
    mailbox: str
    size: int
    parts: int
    sha256: str
    type: Literal["json", "text", "bytes"] | None = None


class _Value(msgspec.Struct, forbid_unknown_fields=True):
    """A JSON value that consists of a reference."""

    reference: _Reference = msgspec.field(name="$object")


_values: Final = msgspec.json.Decoder(_Value)
# It gets the links of the files, and their beginnings.
OnFiles = Callable[[tuple[ObjectLink, ...], tuple[bytes, ...]], None]


class Named(NamedTuple):
    """The object that mq9-object names."""

    id: bytes
    parts: int


def parse_named(value: bytes) -> Named:
    """Parse the value of mq9-object. Raises INVALID_HEADER."""
    found = _ID_AND_COUNT.fullmatch(value)
    if found is None or not 0 < int(found[2]) <= OBJECT_PARTS_MAX:
        reason = (
            "needs the id (32 digits from 0-9 and a-f), a space, "
            f"and the number of parts (1 to {OBJECT_PARTS_MAX})"
        )
        raise error("INVALID_HEADER", name="mq9-object", reason=reason)
    return Named(found[1], int(found[2]))


def _full_address(request: Request, address: bytes, link: ObjectLink) -> bytes:
    """Return the full address for the `mailbox` of a reference.

    The references of a tenant lack its prefix. Only the tenant itself and the operator may write
    this short form. For the readers of another user, it could lead to another object than the one
    that the content policy has read.
    """
    control = request.broker.access
    access = control.access_of_requester(request.author)
    if access is not None:
        names = control.names_of(access.tenant)
        if names.is_exact and b"@" not in address:
            return names.full(address.decode()).encode()

    tenant, _, short = link.address.partition(b".")
    if short != address:
        return address
    may_omit_prefix = (
        access is None or access.author.name == OPERATOR_NAME or access.tenant.encode() == tenant
    )
    full = control.names_of(tenant.decode(errors="replace")).full(short.decode(errors="replace"))
    return full.encode() if may_omit_prefix else address


def _check_reference(request: Request, named: Named, link: ObjectLink, value: bytes) -> None:
    """Raise INVALID_REQUEST unless this JSON is a reference to the object."""
    try:
        reference = _values.decode(shallow(value)).reference
    except (msgspec.MsgspecError, UnicodeDecodeError) as failure:
        reason = (
            'with mq9-object, the content is {"$object":{id, mailbox, size, parts, sha256}}: '
            f"{str(failure)[:200]}"
        )
        raise error("INVALID_REQUEST", reason=reason) from None
    addresses = [link.address]
    cluster_names = request.broker.access.names
    if cluster_names is not None:  # In a federation, the address can also name this cluster.
        addresses.append(link.address + b"@" + cluster_names.own)
    mailbox = _full_address(request, reference.mailbox.encode(), link)

    if (reference.id.encode(), reference.parts) != named or named.parts != link.parts:
        problem = "id and parts must be those in mq9-object"
    elif mailbox not in addresses:
        problem = "mailbox must be the address with the object, without an owner token"
    elif reference.size != link.size:
        problem = f"size must be {link.size}, the bytes of all parts"
    elif not _is_sha256(reference.sha256):
        problem = "sha256 must have 64 digits from 0-9 and a-f"
    else:
        return
    raise error("INVALID_REQUEST", reason=f"in the reference, {problem}")


def _attach(request: Request, named: Named, found: ObjectReply, offer: Offer) -> None:
    """Give a message the object that was found. The broker cannot check a sealed reference."""
    if found.link is not None and not is_sealed_message(offer.header, offer.payload):
        _check_reference(request, named, found.link, offer.payload)
    offer.is_owner |= bool(request.owner_hash) and offer.address == request.argument
    attach(request.partition.mailboxes, offer, found.link, found.beginning)


def attach_upload(request: Request, offer: Offer) -> bool:
    """Give a prepared SEND its object. Returns False for a duplicate. Raises an Mq9Error."""
    mailbox, options = offer.source, offer.options
    named, partition = parse_named(options.reference), request.partition
    if options.task_group:
        member = partition.tasks.groups.find_member(mailbox, options.task_group, options.task_index)
        if member is not None:
            return False
    inquiry = _inquiry(request, mailbox.address, named, options.idempotency_id)
    found = partition.transfers.find_object_here(mailbox.backend, inquiry)
    if found.link is not None:
        _attach(request, named, found, offer)
    return found.link is not None


def _inquiry(
    request: Request, address: bytes, named: Named, idempotency_id: bytes
) -> ObjectInquiry:
    """Return the request for an object. Only the content policy needs its beginning."""
    is_searched = request.broker.access.checks is not None
    return ObjectInquiry(
        address, object_digest(address, named.id), named.parts, idempotency_id, is_searched
    )


def link_of_result(
    request: Request, mailbox: Mailbox, task: bytes, result: bytes
) -> tuple[ObjectLink | None, bytes]:
    """Return the link to the object of a result, and the object's beginning.

    The link is None if the result has no object, or if the request will change nothing.
    """
    named, partition = _named_for_task(request, mailbox, task), request.partition
    if named is None:
        return None, b""
    found = partition.transfers.find_object_here(
        mailbox.backend, _inquiry(request, mailbox.address, named, b"")
    )
    if found.link is not None and not is_sealed_value(result):
        _check_reference(request, named, found.link, result)
    return found.link, found.beginning


def link_of_snapshot(
    request: Request, mailbox: Mailbox, task: bytes, snapshot: bytes
) -> ObjectLink | None:
    """Return the link to the object of a snapshot or a step, or None as `link_of_result` does.

    Here the reference is plain even in a sealed task, and only the object is sealed.
    """
    named = _named_for_task(request, mailbox, task)
    if named is None:
        return None
    link = request.partition.mailboxes.large_objects.find_upload(
        mailbox, object_digest(mailbox.address, named.id), named.parts
    )
    if link.size > TASK_SNAPSHOT_BYTES_MAX:
        raise error("PAYLOAD_TOO_LARGE", size=link.size, limit=TASK_SNAPSHOT_BYTES_MAX)
    _check_reference(request, named, link, snapshot)
    return link


def _named_for_task(request: Request, mailbox: Mailbox, task: bytes) -> Named | None:
    """Return the object that a worker's request names; None if it needs none."""
    value = object_in(request.header) if request.header else b""
    if not value:
        return None
    named = parse_named(value)
    return None if _changes_nothing(request, mailbox, task) else named


def _changes_nothing(request: Request, mailbox: Mailbox, task: bytes) -> bool:
    """Return whether the task has ended, or the request is a repetition."""
    partition = request.partition
    known, request_id = partition.tasks.store.find(mailbox, task), request.request_id()
    if known is not None and known.record.has_ended:
        return True
    return bool(request_id and partition.writer.ids.find(mailbox, request_id))


def find_object(
    request: Request, offer: Offer, acknowledged: int, then: Callable[[], None]
) -> None:
    """Give a prepared item of `sends` its object, and call `then`; or reject the request.

    The object is an upload in the mailbox that gets the message. For a capability, the upload is in
    the mailbox of the request. A worker can also pass on the object of the `acknowledged` message.
    """
    named, mailbox = parse_named(offer.options.reference), offer.source
    inquiry = _inquiry(request, offer.address, named, offer.options.idempotency_id)
    if offer.is_upload_in_source:
        inquiry = msgspec.structs.replace(
            _inquiry(request, mailbox.address, named, b""), is_shared=True
        )
    link = request.partition.tasks.inputs.link_of_delivered(mailbox, acknowledged)
    if link is not None and link.digest == object_digest(link.address, named.id):
        inquiry = msgspec.structs.replace(inquiry, address=link.address, link=link, is_shared=False)

    def on_found(failure: Mq9Error | None, found: ObjectReply) -> None:
        try:
            if failure is not None:
                raise failure
            _attach(request, named, found, offer)
            then()
        except Mq9Error as refusal:
            request.fail(refusal)

    request.partition.transfers.find_object(mailbox.backend, inquiry, on_found)


# --- mq9-files ------------------------------------------------------------------------------------


def find_input_files(request: Request, offer: Offer, then: Callable[[], None]) -> None:
    """Give a prepared message its files, and call `then`; or reject the request."""

    def on_found(links: tuple[ObjectLink, ...], beginnings: tuple[bytes, ...]) -> None:
        offer.is_owner |= bool(request.owner_hash) and offer.address == request.argument
        if request.broker.access.checks is not None:
            _check_listed(request, offer.beginning or offer.payload, links)
        attach_files(request.partition.mailboxes, offer, links, beginnings)
        then()

    _find_files(request, offer.source, _parse_files(request, offer.options.files), [], on_found)


def find_result_files(
    request: Request, mailbox: Mailbox, task: bytes, result: bytes, then: OnFiles
) -> None:
    """Call `then` with the files of a result; or reject the request."""
    value = files_in(request.header)
    if not value or _changes_nothing(request, mailbox, task):
        then((), ())
        return
    if not result:
        raise error("INVALID_HEADER", name="mq9-files", reason="the request has no result")
    _find_files(request, mailbox, _parse_files(request, value), [], then)


def screen_with_files(
    request: Request,
    screening: TaskScreening,
    update: TaskUpdate,
    beginning: bytes,
    beginnings: tuple[bytes, ...],
) -> None:
    """Add a result, its object and its files to a screening."""
    if update.files:
        _check_listed(request, beginning or update.result, update.files)
    for each in (beginning, *beginnings):
        screening.add_result(update.result, each)


def _check_listed(request: Request, value: bytes, links: tuple[ObjectLink, ...]) -> None:
    """Raise INVALID_REQUEST if this JSON refers to a file that is not among the `links`.

    The content policy reads only the files in mq9-files, so any other file would bypass it.
    """
    digests = {link.digest for link in links}
    references = run_check(request, request.argument, lambda read: read(references_in, value))
    for address, object_id in references:
        addresses = {
            address.partition(b"@")[0],
            *(_full_address(request, address, link) for link in links),
        }
        if digests.isdisjoint(object_digest(each, object_id) for each in addresses):
            raise error(
                "INVALID_REQUEST", reason="mq9-files must name each file to which the value refers"
            )


def _parse_files(request: Request, value: bytes) -> list[ObjectInquiry]:
    """Return a request for each distinct entry of mq9-files. Raises INVALID_HEADER."""
    names = request.broker.access.names
    inquiries: list[ObjectInquiry] = []
    for entry in dict.fromkeys(value.split(b",")):
        found = _FILE.fullmatch(entry)
        if found is None or len(inquiries) == TASK_FILES_MAX:
            reason = (
                f"needs up to {TASK_FILES_MAX} times `ID PARTS MAILBOX`, "
                "with commas between them, and no owner token"
            )
            raise error("INVALID_HEADER", name="mq9-files", reason=reason)
        address = found[3] if names is None else found[3].removesuffix(b"@" + names.own)
        inquiry = _inquiry(request, address, Named(found[1], int(found[2])), b"")
        inquiries.append(msgspec.structs.replace(inquiry, is_shared=True))
    return inquiries


def _find_files(
    request: Request,
    mailbox: Mailbox,
    wanted: list[ObjectInquiry],
    found: list[ObjectReply],
    then: OnFiles,
) -> None:
    """Find the `wanted` files, one after the other, and call `then`; or reject the request."""

    def on_found(failure: Mq9Error | None, reply: ObjectReply) -> None:
        try:
            if failure is not None:
                raise failure
            if request.mailbox() is not mailbox:
                raise error(
                    "UNAVAILABLE", reason="the mailbox has changed while the request waited; retry"
                )
            _find_files(request, mailbox, wanted[1:], [*found, reply], then)
        except Mq9Error as refusal:
            request.fail(refusal)

    def on_read(failure: Mq9Error | None, reply: ObjectReply) -> None:
        if len(reply.beginning) > _LARGE_FILE_BYTES and len(wanted) > 1:
            pause(request, partial(on_found, None, reply))
        else:
            on_found(failure, reply)

    if wanted:
        request.partition.transfers.find_object(mailbox.backend, wanted[0], on_read)
    else:
        then(
            tuple([each.link for each in found if each.link]),
            tuple([each.beginning for each in found if each.beginning]),
        )
