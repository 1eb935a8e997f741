"""The commands of clients for an address in another cluster.

`resolve` gives them the handlers of this file. The gate has decided about them like about others,
and they run on the leader of the slot of their whole address.

    an ordinary SEND           stores the message in the outbox
    OBJECT.PUT for a subtask   the same, so that the part arrives before the subtask
    all others                 call the peer at once, because the client needs its reply
"""

from functools import partial
from typing import Final

import msgspec

from broker_node.core import (
    DELAYED_ID,
    FROM_PEER,
    SEALED_START,
    SESSION_COPY,
    Command,
    Commands,
    Dialect,
    Mailbox,
    NewMessage,
    Offer,
    Request,
    Route,
    Scope,
    admit,
    admit_or_hold,
    copy_for_session,
    find_route,
    is_sealed_value,
    prepare,
    screen_context,
    screen_value,
    spawn,
    wait,
)
from broker_node.features.federation.addresses import (
    check_alternatives,
    check_task,
    copied_lines,
    leaving_header,
    normalized,
)
from broker_node.features.federation.forwarding import finish, forward, is_receiver, target_of
from broker_node.features.federation.origins import CONTENT_TO_PEER, SEND_TO_PEER, needs_call
from broker_node.features.federation.own_tasks import FORWARDED_COMMANDS, handle_for_peer
from broker_node.features.federation.proxy_replies import reply_for
from broker_node.features.federation.remote_tasks import RemoteTasks
from broker_node.features.federation.rows import stand_in
from broker_node.features.federation.task_wire import SEND_WITH_OPTIONS, Lane
from mq9.common.config.peers import ClusterNames
from mq9.errors import Mq9Error, error
from mq9.protocol.headers import has, value, with_context, with_lines
from mq9.protocol.replies import success
from mq9.protocol.requests import decode

SEND: Final = "MSG.SEND"
# The only headers of other commands than SEND that cross a link.
CALL_HEADERS: Final = (
    "mq9-msg-id", "mq9-type", "mq9-sealed", "mq9-object", "mq9-files", "mq9-part", "mq9-retry",
    "mq9-request-id",
)  # fmt: skip

# The field of the body that the content policy reads.
# The peer knows only the grants of this whole cluster. These fields ask it for no more than a
# client may read that cannot receive from the mailbox.
_FOR_CALLERS: Final[dict[str, dict[str, bool | None]]] = {
    "TASK.GET": {"redact": True},
    "TASK.TREE": {"redact": True},
    "TASK.STREAM": {"redact": True},
    "TASK.STEPS": {"redact": True, "values": None, "snapshot": None},
}
_CONTENT_FIELDS: Final = {"TASK.SIGNAL": "value", "TASK.ANSWER": "answer"}
_PART_DIGITS_MAX: Final = 9
_SEALED_HEADER: Final = with_lines(b"", b"mq9-sealed: part\r\n")
_JSON_HEADER: Final = with_lines(b"", b"mq9-type: json\r\n")
_IN_OUTBOX: Final = success(msg_id=DELAYED_ID)
_DUPLICATE: Final = success(msg_id=DELAYED_ID, duplicate=True)
_objects: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


class RemoteCommands:
    """Resolves subjects, and handles the commands for other clusters."""

    def __init__(self, commands: Commands, names: ClusterNames) -> None:
        self._commands = commands
        self._names = names
        rows = {row.name: row for row in commands.values()}
        # The rows of the command table for a remote address, by the name of the command.
        self._rows = {name: rows[name]._replace(handler=_call) for name in FORWARDED_COMMANDS}
        self._rows["OBJECT.PUT"] = rows["OBJECT.PUT"]._replace(handler=_put)
        self._rows[SEND] = rows[SEND]._replace(handler=self._send, burst=None)

    def resolve(self, subject: bytes) -> Route:
        """Return the route of a subject like `find_route`, but respect names of clusters."""
        route = find_route(self._commands, subject)
        command = route.command
        if subject.startswith(FROM_PEER) and command.scope is Scope.ADDRESS_AND_ID:
            handler = partial(handle_for_peer, command.handler)
            return route._replace(command=command._replace(handler=handler))
        if b"@" not in subject:
            return route
        has_address = command.scope in (Scope.ADDRESS, Scope.ADDRESS_AND_ID)
        if not has_address or command.dialect is Dialect.V1:
            return route

        *start, argument = subject.split(b".", 4)  # $mq9.AI.NOUN.VERB.ARGUMENT
        address = argument
        dot = item_id = b""
        if command.scope is Scope.ADDRESS_AND_ID:
            address, dot, item_id = argument.rpartition(b".")
        try:
            if command.name == "MAILBOX.INFO" and b"~" in address:
                self._check_token(route.argument)
            address = normalized(self._names, address)
            if not self._names.peer_of(address):
                local_subject = b".".join([*start, address + dot + item_id])
                return find_route(self._commands, local_subject)._replace(subject=subject)
            if b"~" in item_id:
                raise error("INVALID_ADDRESS", reason="an owner token must not leave its cluster")
            if command.name not in self._rows:
                reason = (
                    f"{command.name} needs a mailbox of this cluster; "
                    "connect to the other one, or let it send its messages"
                )
                raise error("INVALID_ADDRESS", reason=reason)
        except Mq9Error as failure:
            return Route(subject, _rejecting(command, failure), b"")
        return Route(subject, self._rows[command.name], argument)

    def _check_token(self, address: bytes) -> None:
        """Treat an owner token for a remote mailbox like a wrong one.

        Clients try their agent key in this way, for example before they read the steps of a task.
        """
        if self._names.peer_of(address):
            raise error("MAILBOX_NOT_FOUND", name=address.decode(errors="replace"))

    def _send(self, request: Request) -> None:
        """Handle a SEND to a remote mailbox.

        Reply: `{error, msg_id: -1, duplicate?}`, when the outbox has the message. A message that
        needs a call, such as a task, gets the reply of the peer.
        """
        source = stand_in(request.partition.durable, request.argument)
        offer = Offer(
            SEND_TO_PEER,
            source,
            source.address,
            header=request.header,
            reply=b"",
            payload=request.payload,
            author=request.author,
            request=request,
        )
        options = prepare(request.partition.mailboxes, offer)
        peer = self._names.peer_of(request.argument)
        check_alternatives(self._names, options, peer)
        if needs_call(options):
            check_task(self._names, options, peer)
        message = admit_or_hold(request, offer)
        if message is None:
            return
        if needs_call(options):
            spawn(self._submit(request, source, message), partial(finish, request))
        else:
            _store(request, source, message)

    async def _submit(self, request: Request, source: Mailbox, message: NewMessage) -> bytes:
        """Forward a message. The cluster that has its session selects the context."""
        options = message.options
        header = leaving_header(self._names, message.header)
        if options.context_bytes and self._names.peer_of(options.session):
            header = with_lines(header, copied_lines(request.header, "mq9-context"))
        elif options.context_bytes:
            header = with_context(header, await _context_for(request, source, message))
        is_basic = not (
            options.reference or options.files or options.context_bytes or options.signal
        )
        kind = SEND if is_basic else SEND_WITH_OPTIONS
        return await forward(request, header, request.payload, kind=kind)


def _rejecting(command: Command, failure: Mq9Error) -> Command:
    """Return a row in place of `command`, which answers each request with this error."""
    reject = partial(Request.fail, failure=failure.with_traceback(None))
    return Command(reject, Scope.BROKER, None, error_fields=command.error_fields, name=command.name)


async def _context_for(request: Request, source: Mailbox, message: NewMessage) -> bytes:
    """Select the context from a session of this cluster, as far as the content policy permits."""
    select = partial(request.partition.contexts.select, source, message)
    context: bytes = await wait(lambda done: select(lambda failure, found: done(failure or found)))
    access, session = request.broker.access, message.options.session
    permitted: bytes = await wait(screen_context, access, session, source.address, context)
    return permitted


def _call_header(request: Request) -> bytes:
    """Return a block with those headers of the request that may cross the link."""
    lines = copied_lines(request.header, *CALL_HEADERS)
    return with_lines(b"", lines) if lines else b""


def _call(request: Request) -> None:
    """Forward a command, after the content policy has read what it takes to the peer."""
    command = request.command.name
    header = _call_header(request)
    body = request.payload
    if command == "TASK.CORRECT":
        _screen(request, header, body)
    elif command in _CONTENT_FIELDS:
        _screen_fields(request)
    elif command in _FOR_CALLERS and not is_receiver(request):
        body = msgspec.json.encode({**decode(_objects, body), **_FOR_CALLERS[command]})
    spawn(reply_for(request, header, body), partial(finish, request))


def _screen_fields(request: Request) -> None:
    """Let the content policy read a signal or an answer. Raises its refusal."""
    fields = decode(_objects, request.payload)
    fields.pop("id", None)  # The policy could take the digits of a question for a card number.
    content = bytes(fields.get(_CONTENT_FIELDS[request.command.name], b""))
    if not is_sealed_value(content):
        _screen(request, _JSON_HEADER, msgspec.json.encode(fields))
        return
    remote = stand_in(request.partition.durable, target_of(request).address)
    screen_value(request, remote, "value", content)


def _screen(request: Request, header: bytes, content: bytes) -> NewMessage:
    """Let the content policy read content as a message for the remote mailbox."""
    source = stand_in(request.partition.durable, target_of(request).address)
    offer = Offer(
        CONTENT_TO_PEER,
        source,
        source.address,
        header=header,
        reply=b"",
        payload=content,
        author=request.author,
        request=request,
    )
    return admit(request.partition.mailboxes, offer)


def _put(request: Request) -> None:
    """Send one part of a file. This cluster never has the whole file, so it checks each part."""
    partition = request.partition
    address = request.argument
    data = request.payload
    number = value(request.header, "mq9-part")
    earlier_parts = int(number) if number.isdigit() and len(number) <= _PART_DIGITS_MAX else 0
    least_size = (earlier_parts + 1) * len(data)
    request.broker.access.check_upload(
        request.author, address, least_size, is_new=not earlier_parts, is_owner=False
    )
    if has(request.header, "mq9-sealed"):  # The policy then reads it like a sealed message.
        admitted = _screen(request, _SEALED_HEADER, SEALED_START + data)
    else:
        admitted = _screen(request, b"", data)
    header = _call_header(request)
    if not has(request.header, "mq9-for-task"):
        spawn(forward(request, header, data), partial(finish, request))
        return

    account = request.account.name if request.author is None else request.author.name
    assert partition.transfers.outbox is not None
    partition.transfers.outbox.check(partition.durable, address, account)
    # The part travels as it was uploaded, without what the policy has needed or added.
    part = msgspec.structs.replace(
        admitted.transfer(), address=address, header=header, payload=data, tags=b"", account=account
    )
    with partition.durable.commit.atomic():
        partition.parts[RemoteTasks].outbox.send(Lane.SUBTASKS, part)
        partition.durable.commit.then(request.finish)


def _store(request: Request, source: Mailbox, message: NewMessage) -> None:
    """Commit a message to the outbox, with its idempotency id and the copy for its session."""
    partition = request.partition
    msg_id = message.options.idempotency_id
    session = message.options.session
    if msg_id and partition.writer.reply_if_duplicate(
        source, msg_id, partial(_on_duplicate, request)
    ):
        return
    messages = [message]
    if session:
        copy = copy_for_session(SESSION_COPY, source, message, session)
        messages.append(admit(partition.mailboxes, copy))
    account = message.account or request.account.name
    transfers = tuple(
        [msgspec.structs.replace(each.transfer(), account=account) for each in messages]
    )
    done = partial(request.finish, reply=_IN_OUTBOX)
    partition.sends.commit_with(source, transfers, msg_id, source.backend.commit.then, done)


def _on_duplicate(request: Request, failure: Mq9Error | None, *_: object) -> None:
    if request.event is not None:
        request.event.detail = "duplicate"
    request.finish(failure, _DUPLICATE)
