"""The commands of clients whose address is in another cluster: `resolve` gives them the handlers of this file.

The gate has decided about them like about others, and they run on the leader of the slot of their whole address.

    SEND                          stores the message in the outbox
    SEND with mq9-task, TASK.*    calls the peer at once, because the client needs its reply (visitor.py runs them there)
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import msgspec

from broker_node.core import (
    DELAYED_ID,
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
    prepare,
)
from broker_node.features.federation.addresses import check_alternatives, leaving_header, normalized
from broker_node.features.federation.origins import TO_PEER
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.rows import stand_in
from broker_node.features.federation.wire import Call, error_of_peer, read
from mq9.access.policy import ANONYMOUS
from mq9.errors import Mq9Error, error
from mq9.peers import ClusterNames
from mq9.protocol.replies import success

SEND: Final = "MSG.SEND"
TASK_COMMANDS: Final = frozenset(
    ("TASK.GET", "TASK.STREAM", "TASK.CANCEL", "TASK.MOVE", "TASK.LIST", "TASK.DELETE")
)

_IN_OUTBOX: Final = success(msg_id=DELAYED_ID)
_DUPLICATE: Final = success(msg_id=DELAYED_ID, duplicate=True)
_replies: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_texts: Final = msgspec.json.Decoder(str)
_tasks: Final = msgspec.json.Decoder(list[dict[str, msgspec.Raw]])


class RemoteCommands:
    """Resolves subjects, and handles the commands for other clusters."""

    def __init__(self, commands: Commands, names: ClusterNames, peers: Mapping[str, Peer]) -> None:
        self._commands = commands
        self._names = names
        self._peers = peers
        rows = {row.name: row for row in commands.values()}
        self._rows = {name: rows[name]._replace(handler=self._call) for name in TASK_COMMANDS}
        self._rows[SEND] = rows[SEND]._replace(handler=self._send, burst=None)

    def resolve(self, subject: bytes) -> Route:
        """`find_route` for a broker that knows names of clusters."""
        route = find_route(self._commands, subject)
        command = route.command
        if (
            b"@" not in subject
            or command.scope not in (Scope.ADDRESS, Scope.ADDRESS_AND_ID)
            or command.dialect is Dialect.V1
        ):
            return route
        *start, argument = subject.split(b".", 4)
        address, dot, last = (
            argument.rpartition(b".")
            if command.scope is Scope.ADDRESS_AND_ID
            else (argument, b"", b"")
        )
        try:
            address = normalized(self._names, address)
            if not self._names.peer_of(address):
                return find_route(
                    self._commands, b".".join([*start, address + dot + last])
                )._replace(subject=subject)
            if b"~" in last:
                raise error("INVALID_ADDRESS", reason="an owner token must not leave its cluster")
            if command.name not in self._rows:
                reason = f"{command.name} needs a mailbox of this cluster; connect to the other one, or let it send its messages"
                raise error("INVALID_ADDRESS", reason=reason)
        except Mq9Error as failure:
            reject = partial(Request.fail, failure=failure.with_traceback(None))
            return Route(
                subject,
                Command(
                    reject, Scope.BROKER, None, error_fields=command.error_fields, name=command.name
                ),
                b"",
            )
        return Route(subject, self._rows[command.name], argument)

    def _send(self, request: Request) -> None:
        """Reply: `{error, msg_id: -1, duplicate?}`, when the outbox has the message; for a task, that of the peer."""
        source = stand_in(request.partition.durable, request.argument)
        offer = Offer(
            TO_PEER,
            source,
            source.address,
            header=request.header,
            reply=b"",
            payload=request.payload,
            author=request.author,
            request=request,
        )
        options = prepare(request.partition.mailboxes, offer)
        check_alternatives(self._names, options, self._names.peer_of(request.argument))
        message = admit_or_hold(request, offer)
        if message is None:
            return
        if options.task:
            self._call(request, leaving_header(self._names, message.header))
        else:
            _store(request, source, message)

    def _call(self, request: Request, header: bytes = b"") -> None:
        name, _, rest = request.argument.partition(b"@")
        cluster, dot, task = rest.partition(b".")
        peer = self._peers[cluster.decode()]
        call = Call(
            0, request.command.name, name + dot + task, request.payload, header, sender_of(request)
        )
        peer.call_for(request.account.name, call, partial(self._on_answer, request, peer))

    def _on_answer(
        self, request: Request, peer: Peer, failure: Mq9Error | None, body: bytes
    ) -> None:
        try:
            if failure is not None:
                raise failure
            fields: dict[str, Any] = read_reply(peer, body)
            self._translate(peer, fields)
            if "tasks" in fields:
                fields["tasks"] = [
                    self._translate(peer, task) for task in read(_tasks, fields["tasks"])
                ]
        except Mq9Error as problem:
            request.reply_error(problem)
        else:
            request.respond(success(**fields))

    def _translate(self, peer: Peer, task: dict[str, Any]) -> dict[str, Any]:
        """Write the addresses in the state of a task as this cluster knows them."""
        own = f"@{self._names.own.decode()}"
        for field in task.keys() & {"moved_to", "session"}:
            address = read(_texts, task[field])
            task[field] = (
                address.removesuffix(own)
                if field == "session" and address.endswith(own)
                else f"{address}@{peer.name}"
            )
        return task


def sender_of(request: Request) -> str:
    """The user of a request, as the peer learns it."""
    return request.author.name if request.author is not None else ANONYMOUS.principal.name


def read_reply(peer: Peer, body: bytes) -> dict[str, msgspec.Raw]:
    """The fields of the reply to a command. Raises the error in it."""
    fields = read(_replies, body)
    text = read(_texts, bytes(fields.pop("error", b'""')))
    if text:
        failure = error_of_peer(read(_texts, bytes(fields.pop("code", b'""'))), text)
        failure.text += f" (in the cluster {peer.name})"
        failure.fields.update(fields)
        raise failure
    return fields


def _store(request: Request, source: Mailbox, message: NewMessage) -> None:
    """One commit contains the message, its idempotency id, and the copy for its session."""
    partition, msg_id, session = (
        request.partition,
        message.options.idempotency_id,
        message.options.session,
    )
    if msg_id and partition.writer.reply_if_duplicate(
        source, msg_id, partial(_on_duplicate, request)
    ):
        return
    copies = (
        [admit(partition.mailboxes, copy_for_session(SESSION_COPY, source, message, session))]
        if session
        else []
    )
    account = message.account or request.account.name
    transfers = tuple(
        [msgspec.structs.replace(each.transfer(), account=account) for each in (message, *copies)]
    )
    done = partial(request.finish, reply=_IN_OUTBOX)
    partition.sends.commit_with(source, transfers, msg_id, source.backend.commit.then, done)


def _on_duplicate(request: Request, failure: Mq9Error | None, *_: object) -> None:
    if request.event is not None:
        request.event.detail = "duplicate"
    request.finish(failure, _DUPLICATE)
