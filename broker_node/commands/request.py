"""One mq9 command on its way to its handler, and the way back for its reply.

dispatch/broker.py resolves the subject to a `Command`, lets the gate check the permission, locates
the partition, and calls the handler with a `Request`.

A handler rejects the request by raising an Mq9Error or, from a callback, by calling `fail`.
Otherwise it replies once: immediately, or after the commit of its change. A handler never sees a
socket, a frame or a transaction. It may read uncommitted state, because the reply then waits until
that state is committed: see `Effect`.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import ClassVar, Final, NamedTuple, Protocol

import msgspec

from broker_node.access.control import AccessControl, ClientAccess, Need, Refusal
from broker_node.access.guards import GuardTicket
from broker_node.access.model_queue import ModelQueue
from broker_node.access.rules.principal import NO_ACCOUNT, Actor, Author, Principal
from broker_node.base import dialect
from broker_node.base.counters import Counters, Durations
from broker_node.base.dialect import Dialect
from broker_node.base.latency import Latency
from broker_node.base.loop_hooks import LoopHooks
from broker_node.base.subjects import DONE_PREFIX, QUEUE_COMMAND_PREFIX
from broker_node.base.tracing import RequestSpan
from broker_node.commands.all_brokers import Agents, AllBrokers
from broker_node.commands.audit import Audit
from broker_node.commands.routing.judge import Judge
from broker_node.mailbox.audit_log import AuditEvent, trace_id_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.recorded_replies import Execution
from broker_node.mailbox.state.approvals import CLAIM_HEADER, claim_in_body, is_claim
from broker_node.mailbox.state.delivery import NO_CONNECTION
from broker_node.partitions.partition import Partition
from broker_node.partitions.partition_part import Parts
from broker_node.pubsub.client import Client
from broker_node.registry.registry import Registry
from broker_node.registry.requests import parse_agent
from broker_node.storage.layout import owner_of_ids
from broker_node.v1.directory import PublicDirectory
from mq9.access.tenants import NO_TENANT, Names
from mq9.common.base.clock import Clock
from mq9.common.config.limits import (
    HEADERS_BYTES_MAX,
    INTAKE_MESSAGE_BYTES,
    MSG_ID_HEADER_BYTES_MAX,
    REQUEST_ID_BYTES_MIN,
)
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error, UnavailableError, error
from mq9.nats.frames import Publish
from mq9.protocol.headers import parse_send_headers, value
from mq9.protocol.message import Fetched
from mq9.protocol.options import NO_OPTIONS, is_task_id
from mq9.protocol.priority import WORDS
from mq9.protocol.replies import OK, stream_parts
from mq9.protocol.request_ids import REQUEST_ID

# This prefix keeps the idempotency ids of other requests apart from those of messages.
_REQUEST_ID_PREFIX: Final = b"\1"

# Timing a request costs 5 % of a SEND, so the histograms get samples. A broker times all of its
# first _ALL_TIMED requests. Later it times one in _TIMED_EACH, and counts that one as often.
_ALL_TIMED: Final = 1000
_TIMED_EACH: Final = 8


class Scope(Enum):
    """Which object a command addresses, and where the request names it."""

    ADDRESS = auto()  # a mailbox: the rest of the subject is its address
    ADDRESS_AND_ID = auto()  # a message or a task: its id follows the address
    ADDRESS_AND_PRIORITY = auto()  # a mailbox: a priority may follow the address
    IN_BODY = auto()  # a mailbox that the body names, or a new one without a name
    AGENT = auto()  # an agent that the body names
    SLOT = auto()  # a slot, in the subject; 0 without a cluster
    BROKER = auto()  # none: every broker can reply


# Each request tests its scope, and a global is faster to look up than a member of an enum.
_ADDRESS, _ADDRESS_AND_ID = Scope.ADDRESS, Scope.ADDRESS_AND_ID


class Permission(StrEnum):
    """What the client must be permitted to do, as in the lines of grants."""

    SEND = "send"
    RECEIVE = "receive"
    MANAGE = "manage"


class Repeat(Enum):
    """Whether a broker may run a command again after it lost the reply of another broker.

    For `Effect.RECORDED`, this applies only until all brokers record replies. Then it always may.
    """

    NEVER = auto()
    ALWAYS = auto()  # A second run has no further effect.
    WITH_ID = auto()  # A second run is safe only if the request has an idempotency id.


class Effect(Enum):
    """What a command does to the state of its partition (docs/design/replies.md).

    A *read* is a reply that waits until the partition has committed all that it has staged. Each
    refusal is one. So is a success that a change reports at once, as it has found nothing to do.
    """

    READ = auto()  # Every reply is a read.
    # The handler makes sure that a success shows only committed state, so that need not wait.
    COMMITTED = auto()
    CHANGE = auto()  # The handler recognises a repetition, or `Repeat` forbids it.
    RECORDED = auto()  # A change whose reply is stored for a repetition: see request_ids.py.


class Command(NamedTuple):
    """One row of the command table in table.py."""

    handler: Callable[[Request], None]
    scope: Scope
    permission: Permission | None  # With None, the gate lets every client pass.
    grant_object: bytes = b""  # Grants name this object, such as `$agents`, instead of a mailbox.
    repeat: Repeat = Repeat.NEVER
    # A client whose dialect is still unknown gets this one. UNKNOWN: both have the command.
    dialect: Dialect = Dialect.UNKNOWN
    is_for_receivers: bool = False  # The permission to receive is sufficient too.
    has_sends: bool = False  # The body can contain messages for other mailboxes.
    is_long_poll: bool = False  # The request can wait, and is dropped when its client disconnects.
    durations: str = ""  # The field of `Counters` with the histogram of the time until the reply.
    # Every error reply gets these fields, because clients read them without a check.
    error_fields: Mapping[str, object] = {}
    name: str = ""  # Such as MSG.SEND. The table fills it in.
    burst: type[RequestBurst] | None = None  # This class processes consecutive requests together.
    # This function replaces the JSON error reply, for commands with another form of errors.
    reject: Callable[[Request, Mq9Error], None] | None = None
    effect: Effect = Effect.CHANGE
    # This function replaces `respond` for a recorded reply, to add what was not recorded.
    reply_again: Callable[[Request, bytes], None] | None = None


class Route(NamedTuple):
    """A published subject, with the command that it names and the argument of that command.

    `argument` is the rest of the subject, without an owner token. `owner_hash` says how the client
    proves that it may use a private mailbox:

        a hash   The address contains an owner token, whose hash must be that of the mailbox.
        empty    The command needs the owner, but the address contains no token.
        None     No token is needed: the command only sends, or a grant permits it (gate.py).
    """

    subject: bytes
    command: Command
    argument: bytes
    owner_hash: bytes | None = None


def address_in(scope: Scope, argument: bytes) -> bytes:
    """Return the mailbox address in the argument of a command.

    In a cluster, a last token that is the name of a priority always counts as the priority. To
    reach a mailbox whose name ends like that, the client appends a priority.
    """
    address, _, last = argument.rpartition(b".")
    if scope is _ADDRESS_AND_ID:
        return address
    if scope is Scope.ADDRESS_AND_PRIORITY and address and last in WORDS:
        return address
    return argument


def id_owner(author: Author | None) -> bytes:
    """Return the prefix of this author's idempotency ids. It is empty without access control."""
    return owner_of_ids(author.name) if author is not None else b""


def id_in(argument: bytes) -> bytes:
    """Return the id in the argument of a command with Scope.ADDRESS_AND_ID."""
    address, _, last = argument.rpartition(b".")
    if not address or not last:
        raise error("INVALID_REQUEST", reason="the subject must end in .{mail_address}.{id}")
    return last


class Broker(Protocol):
    """What requests and their handlers need of the broker."""

    access: AccessControl
    audit: Audit | None
    clock: Clock
    hooks: LoopHooks
    counters: Counters
    directory: PublicDirectory
    model_queue: ModelQueue
    judge: Judge
    latency: Latency
    settings: Settings
    parts: Parts
    registry: Registry
    run_id: str
    is_closed: bool
    held_bytes: int

    @property
    def agents(self) -> Agents: ...

    @property
    def cluster(self) -> AllBrokers: ...

    @property
    def is_writable(self) -> bool: ...

    def route(self, subject: bytes) -> Route:
        """Resolve a subject to its command and argument."""

    def known_routes(self, client: Client) -> Mapping[bytes, Route]:
        """Return the subjects that the client may use without another check."""

    def find_partition(self, address: bytes) -> tuple[int, Partition | None]:
        """Return the slot of a mailbox (-1 outside a cluster), and its partition if it is here."""

    def process(self, request: Request) -> None:
        """Run an authorized request, here or on another broker."""

    def on_failure(self, request: Request, failure: Mq9Error) -> None:
        """Reply with the error, or forward the request if its mailbox has moved."""


class Request:
    """One command as its handler sees it.

    `subject`, `command`, `argument` and `owner_hash` come from the `Route`. `header` is the raw
    NATS header block, or empty. `reply_to` is empty if the client wants no reply.

    `respond` also completes the audit event and the trace of the request, so a handler calls it
    even if there is no reply subject.
    """

    __slots__ = (
        "argument",
        "arrival_s",
        "author",
        "broker",
        "client",
        "command",
        "deadline_s",
        "event",
        "execution",
        "guard_ticket",
        "header",
        "is_authorized",
        "is_forwarded",
        "is_identified",
        "is_read",
        "is_v1",
        "may_reply",
        "owner_hash",
        "partition",
        "payload",
        "reply_to",
        "slot",
        "span",
        "started_s",
        "subject",
        "was_undone",
    )

    partition: Partition  # It is set before the handler runs, except for Scope.BROKER.
    names: Names = NO_TENANT  # Only the client's own broker knows its tenant (tenants.py).
    header_bytes_max: ClassVar[int] = HEADERS_BYTES_MAX
    is_remote: ClassVar = False  # True if the client is connected to another broker.

    def __init__(
        self,
        broker: Broker,
        client: Client,
        route: Route,
        reply_to: bytes,
        header: bytes,
        payload: bytes,
    ) -> None:
        self.broker = broker
        self.client = client
        access = client.access
        # The request keeps its author, because it can continue after the client has disconnected.
        self.author = None if access is None else access.author
        self.is_authorized = access is None  # With access control, the gate sets it.
        self.subject, self.command, self.argument, self.owner_hash = route
        self.reply_to = reply_to
        self.header = header
        self.payload = payload
        self.slot = -1  # A cluster sets it when it locates the request.
        self.arrival_s = broker.latency.arrival_s
        commands = broker.counters.commands
        is_timed = self.command.durations and (commands < _ALL_TIMED or not commands % _TIMED_EACH)
        self.started_s = broker.clock.monotonic_s() if is_timed else 0.0  # 0 means not timed.
        # The end of the wait for a broker that serves the slot; 0 if the request has not waited.
        self.deadline_s = 0.0
        self.is_forwarded = False  # A cluster sets it when it passes the request on.
        self.span: RequestSpan | None = None  # Only a traced request has a span.
        self.event: AuditEvent | None = None  # It is None again once the audit log has it.
        self.guard_ticket: GuardTicket | None = None  # Only a guarded request has one.
        self.is_read = False  # The next reply must wait until the state that it shows is committed.
        self.was_undone = False  # A failed commit has undone what an earlier run has read.
        self.is_identified = False  # Each leader recognises a repetition by its request id.
        self.execution: Execution | None = None  # It exists while a change with an id runs here.
        self.is_v1 = False  # True if the reply must be in the v1 dialect.
        # For a long poll, the gate sets a function that tells whether the grant still exists.
        self.may_reply: Callable[[], bool] | None = None
        command_dialect = self.command.dialect
        if command_dialect:
            # The first command that only one dialect has decides the dialect of the client.
            client.dialect = client.dialect or command_dialect
            self.is_v1 = Dialect.V1 in (command_dialect, client.dialect)

    @property
    def address(self) -> str:
        """The address as the client wrote it, with its owner token."""
        return self.subject.split(b".", 4)[4].decode("utf-8", "replace")

    @property
    def prefix(self) -> str:
        """The address prefix of the client's tenant; empty outside a tenant."""
        return self.names.prefix

    @property
    def access(self) -> ClientAccess | None:
        """The grants of the client, also on another broker. None permits everything."""
        return self.client.access or self.broker.access.access_of_requester(self.author)

    def refusal(self, needs: Iterable[Need]) -> Refusal | None:
        """Why the author of this request lacks one of these rights; None if it has all."""
        return self.broker.access.refusal_of_requester(self.author, needs)

    @property
    def account(self) -> Principal:
        """The account that pays for the request's time and for what it creates.

        The commands that have bursts, SEND and ACK, need no account.
        """
        return self.client.account if self.command.burst is None else NO_ACCOUNT

    def mailbox(self) -> Mailbox:
        """Return the mailbox that the gate has checked. Raises MAILBOX_NOT_FOUND."""
        address = self.argument
        if self.command.scope is not _ADDRESS:  # Shortcut: the usual scope needs no call.
            address = address_in(self.command.scope, address)
        try:
            return self.partition.mailboxes.find(address, self.owner_hash)
        except Mq9Error:
            # The queue of an MQTT session is hidden from `find`. Only commands with this prefix
            # reach it, and no NATS client can send those.
            if self.owner_hash is not None or not self.subject.startswith(QUEUE_COMMAND_PREFIX):
                raise
            queue = self.partition.mailboxes.lookup_hidden(address)
            if queue is None:
                raise
        if self.partition.audit is not None:
            self.partition.audit.on_found(queue)
        return queue

    def is_receiver(self, mailbox: Mailbox) -> bool:
        """Return whether the client may receive from the mailbox.

        The request may have passed the gate with another permission, such as `send`.
        """
        if self.author is None:
            return mailbox.is_owner(self.owner_hash or b"")
        need = Need("receive", mailbox.address, bool(self.owner_hash))
        return self.refusal([need]) is None

    def note_guard_wait(self) -> None:
        """If a worker's request waits for a guard, let the status of its task say so."""
        scope = self.command.scope
        is_by_worker = (
            scope is Scope.ADDRESS_AND_ID and self.command.permission is Permission.RECEIVE
        )
        if is_by_worker and self.guard_ticket is not None:
            address, task = address_in(scope, self.argument), id_in(self.argument)
            self.broker.access.guards.waits.add(address, task, self.guard_ticket.wait)

    def request_id(self) -> bytes:
        """Return the stored form of the idempotency id, or empty. A SEND does not use this."""
        if not self.header:
            return b""
        return self.owned_id(parse_send_headers(self.header).idempotency_id or self.given_id())

    def given_id(self) -> bytes:
        """Return the value of mq9-request-id, or empty. Raises INVALID_HEADER."""
        given = value(self.header, REQUEST_ID)
        if given and not REQUEST_ID_BYTES_MIN <= len(given) <= MSG_ID_HEADER_BYTES_MAX:
            reason = f"needs {REQUEST_ID_BYTES_MIN} to {MSG_ID_HEADER_BYTES_MAX} random characters"
            raise error("INVALID_HEADER", name=REQUEST_ID, reason=reason)
        return given

    def owned_id(self, idempotency_id: bytes) -> bytes:
        """Return the stored form of an idempotency id that this client has given to a request."""
        if not idempotency_id:
            return b""
        return id_owner(self.author) + _REQUEST_ID_PREFIX + idempotency_id

    # --- Replies ----------------------------------------------------------------------------------

    def record(self, reply: bytes = OK, mailbox: Mailbox | None = None) -> None:
        """Store the reply for a repetition, in the atomic block that has staged the change.

        The handler itself runs in such a block. If the change is lost with a mailbox in memory, so
        is the reply. Pass that `mailbox` if the subject does not name it.
        """
        if self.execution is None:
            return
        partition = self.partition
        address = address_in(self.command.scope, self.argument)
        mailbox = mailbox or partition.mailboxes.active.get(address)
        backend = partition.durable if mailbox is None else mailbox.backend
        partition.replies.stage(self.execution, reply, backend)

    def end_execution(self) -> None:
        """Let a repetition proceed: it finds what `record` has stored, or else runs again."""
        if self.execution is not None:
            del self.partition.replies.running[self.execution.key]
            self.execution = None

    def respond(self, payload: bytes, header: bytes = b"") -> None:
        """Send a reply as soon as no failure can make it untrue."""
        if self.is_read:
            self.end_execution()
            self.after_read(len(payload), self.send_reply, payload, header)
        elif self.execution is None:
            self.send_reply(payload, header)
        elif self.execution.is_recorded:
            self.end_execution()
            self.send_reply(payload, header)
        else:
            # The reply was not known before the change was committed, so it needs another commit.
            # It is true even if that one fails.
            self.record(payload)
            self.end_execution()
            self.partition.durable.commit.then(lambda _: self.send_reply(payload, header))

    def after_read(self, size: int, reply: Callable[..., None], *args: object) -> None:
        """Call `reply(*args)` when the present state of the partition is committed.

        Meanwhile, the request and `size` more bytes count for backpressure.
        """
        commit = self.partition.durable.commit
        if commit.is_settled or not self.reply_to:
            reply(*args)
            return
        size += self.size + INTAKE_MESSAGE_BYTES
        self.broker.held_bytes += size
        commit.when_settled(self._on_settled, size, reply, args)

    def _on_settled(
        self,
        failure: Mq9Error | None,
        size: int,
        reply: Callable[..., None],
        args: tuple[object, ...],
    ) -> None:
        self.broker.held_bytes -= size
        if failure is None:
            reply(*args)
        else:
            self.on_undone(failure)

    def on_undone(self, failure: Mq9Error) -> None:
        """Drop a reply that shows the state of a failed commit, and try to find the true one."""
        # After UNAVAILABLE, `fail` takes the request to the next leader.
        may_run_here = not (isinstance(failure, UnavailableError) or self.was_undone)
        if may_run_here and self.is_repeatable:
            self.was_undone = True
            self.broker.process(self)
        else:
            self.fail(failure)

    def send_reply(self, payload: bytes, header: bytes) -> None:
        """Send a reply to the client, and record it in the audit log, the trace and the metrics."""
        if self.arrival_s < self.broker.latency.slow_before_s:
            self.report_slow()
        if self.may_reply is not None and not self.may_reply():
            self.may_reply = None  # The error reply comes through this method too.
            self.reply_error(
                error("FORBIDDEN", reason="the grant was removed while the request waited")
            )
            return
        if self.event is not None:
            self.add_event(self.event)
        if self.span is not None and not self.span.on_reply(header, payload):
            self.span = None
        if not self.reply_to:
            return
        if self.started_s:
            durations: Durations = getattr(self.broker.counters, self.command.durations)
            weight = 1 if self.broker.counters.commands < _ALL_TIMED else _TIMED_EACH
            durations.add(self.broker.clock.monotonic_s() - self.started_s, weight)
            self.started_s = 0.0
        self.client.reply(self.reply_to, header, payload)

    def report_slow(self) -> None:
        """Report a late reply to the log of slow requests."""
        # An infinite arrival time is never slow, so a request with several replies counts once.
        arrival_s, self.arrival_s = self.arrival_s, math.inf
        latency, name = self.broker.latency, self.command.name
        if self.is_long_poll:
            latency.on_old_long_poll(name, self.slot, arrival_s)
            return
        has_waited_for_leader = bool(self.deadline_s)
        is_forwarded = self.is_forwarded or has_waited_for_leader
        latency.on_slow(name, self.slot, arrival_s, is_forwarded=is_forwarded)

    def end(self) -> None:
        """Complete the audit event and the trace of a request that ends without a reply."""
        if self.event is not None:
            self.add_event(self.event)
        if self.span is not None:
            self.span.on_reply(b"", b"")
            self.span = None

    def respond_messages(self, messages: list[Fetched], fence: str) -> None:
        """Send each message of a streamed FETCH as a reply."""
        if self.arrival_s < self.broker.latency.slow_before_s:
            self.report_slow()
        if self.span is None and self.may_reply is None and self.reply_to:
            # Shortcut: no single reply needs a trace or a check, so one call writes them all.
            self.client.reply_with_messages(self.reply_to, messages, fence)
        else:
            for header, payload in stream_parts(messages, fence):
                self.respond(payload, header)

    def push_messages(self, messages: list[Fetched], fence: str) -> int:
        """Send messages of a window, and return how many of them the client receives.

        The reply subject of each message is the MSG.DONE subject for its outcome.
        """
        return self.push_to(self.reply_to, messages, fence)

    def push_to(self, reply_to: bytes, messages: list[Fetched], fence: str) -> int:
        """Send messages like `push_messages`, to the window with the given reply subject."""
        if self.may_reply is not None and not self.may_reply():
            self.respond(b"")  # `respond` finds the same, and sends FORBIDDEN.
            return 0
        # The subject for an outcome is `{DONE_PREFIX}{address}.{fence}-{msg_id}`.
        done_prefix = b"%b%b.%b-" % (DONE_PREFIX, self.subject.split(b".", 4)[4], fence.encode())
        return self.client.reply_with_messages(reply_to, messages, fence, done_prefix)

    def is_ready(self) -> bool:
        """Return whether the client can take more messages of a window."""
        return self.client.is_ready()

    def finish(self, failure: Mq9Error | None, reply: bytes = OK) -> None:
        """Send the reply, or reject the request. Handlers pass this as the callback of a commit."""
        if failure is not None:
            self.fail(failure)
        else:
            self.respond(reply)

    def fail(self, failure: Mq9Error) -> None:
        """Reject the request."""
        self.broker.on_failure(self, failure)

    def reply_error(self, failure: Mq9Error) -> None:
        """Reply with the error. Handlers call `fail` instead, which follows a moved mailbox."""
        self.is_read = False
        self.end_execution()
        if self.broker.audit is not None:
            self.event = self.event or self.new_event()
            self.event.result = failure.code
        if self.command.reject is None:
            self.respond(self.error_reply(failure))
        else:
            self.command.reject(self, failure)

    def error_reply(self, failure: Mq9Error) -> bytes:
        """Return the JSON reply for an error, in the dialect of the request."""
        if self.is_v1:
            return dialect.error_reply(failure)
        return msgspec.json.encode(
            {
                "error": failure.text,
                "code": failure.code,
                **self.command.error_fields,
                **failure.fields,
            }
        )

    # --- The audit log ----------------------------------------------------------------------------

    def new_event(self) -> AuditEvent:
        """Return a new audit event for this request. The handler adds what only it knows."""
        command = self.command
        if command.scope is Scope.ADDRESS:
            target = self.argument
        elif command.scope is Scope.AGENT:
            target = self._agent_name()
        else:
            target = address_in(command.scope, self.argument)
        event = AuditEvent(self.client.actor, command.name, target, len(self.payload))
        if self.header:
            event.trace_id = trace_id_in(self.header)
        if command.name in ("TASK.ANSWER", "MSG.SEND", "AGENT.SEND"):
            self._name_answer(event)
        return event

    def _name_answer(self, event: AuditEvent) -> None:
        """If the request can answer a question, add its task and its claim.

        This does not wait for the handler, so that the log also has them for a refused request.
        """
        if self.command.name == "TASK.ANSWER":
            task, claim = self.argument.rpartition(b".")[2], claim_in_body(self.payload)
        else:
            task = value(self.header, "mq9-task")
            claim = value(self.header, CLAIM_HEADER).decode(errors="replace")
        if is_task_id(task):
            event.set_task(task)
        if task and is_claim(claim):
            event.on_behalf_of = claim

    def _agent_name(self) -> bytes:
        try:
            return parse_agent(self.payload, name_only=True).name.encode()
        except Mq9Error:
            return b""  # The handler rejects the request.

    def add_event(self, event: AuditEvent) -> None:
        """Add the event of an ended request. The event of a change goes with its commit instead."""
        self.event = None
        assert self.broker.audit is not None, "only an audit log needs events"
        self.broker.audit.add(event, getattr(self, "partition", None))

    # --- For brokers that forward the request -----------------------------------------------------

    def on_ended_elsewhere(self, result: bytes) -> None:
        """Handle the end of a forwarded request without a reply. Only a SEND has a `result`."""
        if self.span is not None:
            self.span.on_reply(b"", result)

    @property
    def actor(self) -> Actor | None:
        """The identity of the client for the other broker's audit log; None without a log."""
        return self.client.actor if self.broker.audit is not None else None

    @property
    def size(self) -> int:
        """Approximate memory of the request in bytes."""
        return len(self.payload) + len(self.header) + len(self.subject) + len(self.reply_to)

    @property
    def is_long_poll(self) -> bool:
        """Whether the request can wait, and ends without a reply when its client disconnects."""
        return self.command.is_long_poll

    @property
    def lease_owner(self) -> int:
        """The connection of the client, or NO_CONNECTION if it closed while the request waited."""
        return self.client.id if self.client.presence.is_connected else NO_CONNECTION

    @property
    def needs_client(self) -> bool:
        """Whether the request must stop waiting for a broker when its client disconnects.

        A FETCH would lease messages to a connection whose end the leader never learns. An ACK
        without a fencing token refers to the latest delivery of its message, which may soon be a
        delivery to another client.
        """
        if self.command.name == "MSG.FETCH":
            return True
        return self.command.name == "MSG.ACK" and b'"fence"' not in self.payload

    @property
    def is_repeatable(self) -> bool:
        """Whether a second run has no further effect."""
        if self.command.repeat is not Repeat.WITH_ID:
            return self.command.repeat is Repeat.ALWAYS or self.is_identified
        try:
            options = parse_send_headers(self.header) if self.header else NO_OPTIONS
            # A SEND can carry a signal, which may have no idempotency id of its own.
            return bool(options.idempotency_id) and not options.signal
        except Mq9Error:
            return True  # Every broker rejects the request, so it has no effect at all.


@dataclass(slots=True)
class RequestBurst(ABC):
    """Consecutive requests of one client with the same subject, without a `Request` for each.

    A busy client sends many requests without a pause. Processed together, they have the same
    results, and take a fraction of the time (docs/design/core.md#bursts). A subclass for each
    command implements `_stage`. A `Request` is created only for a message that fails.
    """

    broker: Broker
    client: Client
    route: Route
    slot: int
    started_s: float
    event: AuditEvent | None = None  # One audit event stands for the whole burst.
    # With access control, the idempotency ids belong to this user.
    author: Author | None = field(init=False)
    arrival_s: float = field(init=False)  # See `Latency.arrival_s`.

    is_long_poll: ClassVar = False

    def __post_init__(self) -> None:
        self.author = None if self.client.access is None else self.client.access.author
        self.arrival_s = self.broker.latency.arrival_s

    def report_if_slow(self, count: int, *, is_forwarded: bool = False) -> None:
        """Report `count` requests to the log of slow requests, if their replies are late."""
        latency = self.broker.latency
        if self.arrival_s < latency.slow_before_s:
            name = self.route.command.name
            latency.on_slow(name, self.slot, self.arrival_s, is_forwarded=is_forwarded, count=count)

    def mailbox(self, partition: Partition) -> Mailbox:
        """Return the mailbox that the gate has checked. Raises MAILBOX_NOT_FOUND."""
        return partition.mailboxes.find(self.route.argument, self.route.owner_hash)

    @property
    def id_owner(self) -> bytes:
        """The prefix of the idempotency ids of the requests."""
        return id_owner(self.author)

    def process(self, partition: Partition, burst: list[Publish]) -> int:
        """Process the first requests of `burst`, and return how many.

        The request after them needs the ordinary handler of the command.
        """
        if partition.audit is None:
            return self._stage(partition, burst)
        trace_ids = {trace_id_in(message.header) for message in burst if message.header} or {b""}
        if len(trace_ids) > 1:
            return 0  # An event has only one trace id, so each request needs its own event.
        self.event = AuditEvent(
            self.client.actor, self.route.command.name, trace_id=trace_ids.pop()
        )
        return partition.audit.run(self, self._stage, partition, burst)

    @abstractmethod
    def _stage(self, partition: Partition, burst: list[Publish]) -> int:
        """Stage the changes of the first requests, and return how many. See `process`."""

    def _on_staged(self, burst: list[Publish]) -> int:
        """Count the requests whose changes are staged, and return their number."""
        self.broker.counters.commands += len(burst)
        if self.event is not None:
            self.event.size = sum([len(message.payload) for message in burst])
        return len(burst)

    def _on_stored(self, failure: Mq9Error | None, first_id: int, burst: list[Publish]) -> None:
        """Reply to the requests, or reject them if their commit has failed."""
        if failure is not None:
            for request in self.requests(burst):
                request.fail(failure)
            return
        # If the event is still here, the burst changed nothing on disk, and no commit took it.
        if self.event is not None and self.broker.audit is not None:
            self.broker.audit.add(self.event)
        self.report_if_slow(len(burst))
        self.reply(burst, first_id)

    def reply(self, burst: list[Publish], first_id: int) -> None:
        """Send the replies, with message ids that ascend from `first_id`, or with none for 0."""
        self.client.reply_to_sends(burst, first_id)

    def requests(self, burst: list[Publish]) -> Iterator[Request]:
        """Yield an authorized `Request` for each message, so that it can continue alone."""
        for message in burst:
            route, slot = self._target_of(message)
            request = Request(
                self.broker, self.client, route, message.reply, message.header, message.payload
            )
            request.slot, request.author, request.is_authorized = slot, self.author, True
            yield request

    def _target_of(self, message: Publish) -> tuple[Route, int]:
        """Return the route and the slot of a message."""
        return self.route, self.slot
