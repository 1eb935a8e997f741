"""Runs the calls that arrive on one link, with the grants of the peer's user.

The peer is not trusted. Only the listed kinds of calls run, and their headers are cleaned.

    STORE             goes to the inbox of its mailbox (inbox.py)
    a lane            has subtasks or notes, and becomes several requests (lane_batches.py)
    any other kind    becomes one command of this broker
"""

from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any, Final

import msgspec

from broker_node.core import (
    ANONYMOUS,
    BY_PEER,
    FROM_PEER,
    Actor,
    Author,
    Broker,
    Done,
    Identity,
    Port,
    Principal,
    Replied,
    failure_in,
    marked,
    parse_discover,
    spawn,
    wait,
)
from broker_node.features.federation import lane_batches
from broker_node.features.federation.addresses import arriving_header, check_name, copied_lines
from broker_node.features.federation.agent_names import RESOLVE
from broker_node.features.federation.commands import CALL_HEADERS, SEND
from broker_node.features.federation.discovery import DISCOVER
from broker_node.features.federation.inbox import Shipment
from broker_node.features.federation.origins import SEND_TO_PEER, needs_call
from broker_node.features.federation.own_tasks import FORWARDED_COMMANDS, scoped_id
from broker_node.features.federation.task_wire import HISTORY, SEND_WITH_OPTIONS, Lane
from broker_node.features.federation.wire import STORE, Answered, Call, one_line, read
from mq9.common.config.limits import PAYLOAD_BYTES_HARD_MAX
from mq9.common.config.peers import ClusterNames
from mq9.errors import Mq9Error, error
from mq9.protocol.headers import context_in, value, with_lines, without_idempotency_id

_ids: Final = count(1 << 47)  # between those of this broker's clients and those of other brokers
_LANES: Final = frozenset(Lane)
_MESSAGES: Final = (SEND, SEND_WITH_OPTIONS, lane_batches.START)
_KINDS: Final = FORWARDED_COMMANDS | _LANES | {STORE, SEND, SEND_WITH_OPTIONS, HISTORY, RESOLVE}
_objects: Final = msgspec.json.Decoder(dict[str, Any])


class Visitor:
    """The peer at the other end of one link, as a client of this broker.

    `actor` has the name of the peer, its login method, and its IP address.
    """

    def __init__(
        self,
        host: Broker,
        names: ClusterNames,
        actor: Actor,
        ship: Callable[[Shipment, Answered], None],
    ) -> None:
        """Open a port for the peer. `ship` brings a batch to the leader of its mailbox."""
        self._port = Port(host, "peer", next(_ids), FROM_PEER)
        self._port.name = f"peer {actor.name}"
        self.actor = self._port.actor = actor
        self._host = host
        self._names = names
        self._ship = ship
        self._policy = host.access.policy
        self._read_grants()

    def _read_grants(self) -> None:
        name = self.actor.name
        groups = None if self._policy is None else self._policy.identities.groups_of(name)
        self._port.account = Principal(name, groups or frozenset())
        identity = Identity(self._port.account, self.actor.method, "")
        access = self._port.access = self._host.access.access_of(identity, self.actor.address)
        if access is not None:  # All users of the peer share its name, so none is an approver.
            access.author = marked(access.author, BY_PEER)

    def update_access(self) -> None:
        """Use the access document that is in force."""
        if self._policy is not self._host.access.policy:
            self._policy = self._host.access.policy
            self._read_grants()

    def close(self) -> None:
        """End the waiting requests of the peer, because the link has closed."""
        self._port.close()

    def on_call(self, call: Call, done: Answered) -> None:
        """Run a call of the peer. Raises an Mq9Error instead of an answer."""
        self.update_access()
        if call.kind == DISCOVER:
            self._discover(call, done)
            return
        if call.kind not in _KINDS:
            raise error("UNKNOWN_COMMAND", subject=one_line(call.kind))
        on_reply = partial(self._on_reply, done)
        if call.kind == RESOLVE:
            self._check_size(len(call.body))
            self._port.relay(RESOLVE.encode(), b"", call.body, on_reply)
            return
        check_name(call.address)
        if call.kind == STORE:
            author = Author(*self._port.account, self.actor.address)
            self._ship(Shipment(author, self.actor, call.address, call.body), done)
        elif call.kind in _LANES:
            spawn(lane_batches.receive(call, self._run), partial(_answer, done))
        else:
            self._relay(call, on_reply)

    async def _run(self, call: Call) -> None:
        """Run one request of a batch, in an iteration of its own. Raises the error in its reply."""
        await wait(self._host.hooks.call_soon)
        if not self._port.presence.is_connected:
            raise error("UNAVAILABLE", reason="the link has closed")
        self.update_access()

        def relay(done: Done) -> None:
            self._relay(call, lambda _, reply: done(failure_in(reply)))

        await wait(relay)

    def _relay(self, call: Call, done: Replied) -> None:
        """Run a call as a request of the peer's user. Raises an Mq9Error if it is not valid."""
        header = self._task_header(call) if call.kind in _MESSAGES else self._call_header(call)
        if idempotency_id := value(header, "mq9-msg-id"):
            owned = scoped_id(value(header, "mq9-from"), idempotency_id)
            header = with_lines(without_idempotency_id(header), b"mq9-msg-id: %b\r\n" % owned)
        # Notes and conversation entries are not the payloads of a client's request.
        is_of_client = call.kind in _MESSAGES or call.kind in FORWARDED_COMMANDS
        self._check_size(
            len(header) + len(call.body), 0 if is_of_client else PAYLOAD_BYTES_HARD_MAX
        )
        kind = SEND if call.kind == SEND_WITH_OPTIONS else call.kind
        command = b"%b.%b" % (kind.encode(), call.address)
        if call.kind == f"PEER.{Lane.REPORTS}":  # The address is that of the peer's own mailbox.
            command += f"@{self.actor.name}".encode()
        self._port.relay(command, header, call.body, done)

    def _check_size(self, size: int, limit: int = 0) -> None:
        """Raise PAYLOAD_TOO_LARGE above the limit, which is --max-payload if it is 0."""
        limit = limit or self._host.settings.max_payload
        if size > limit:
            raise error("PAYLOAD_TOO_LARGE", size=size, limit=limit)

    def _on_reply(self, done: Answered, _: bytes, payload: bytes) -> None:
        """Pass the reply to a command on as the answer to its call."""
        self.update_access()
        done(None, payload)

    def _call_header(self, call: Call) -> bytes:
        """Return the headers for a command: its sender, and those that may cross a link."""
        sender = call.sender or ANONYMOUS.principal.name
        header, _ = arriving_header(self._names, b"", sender, self.actor.name)
        return with_lines(header, copied_lines(call.header, *CALL_HEADERS))

    def _task_header(self, call: Call) -> bytes:
        """Return the checked header block of a task message from the peer."""
        header, is_copy = arriving_header(self._names, call.header, call.sender, self.actor.name)
        if call.kind != SEND:
            lines = copied_lines(call.header, "mq9-object", "mq9-files", "mq9-context")
            header = with_lines(header, lines)
        options = SEND_TO_PEER.parse(header)
        if context := context_in(header):
            read(_objects, context)  # It raises unless the context is a JSON object.
        # A context makes a task a turn, whose agent can read the entries in the session. So only
        # the cluster with the session may select it.
        session_cluster = self._names.peer_of(options.session)
        asks_for_remote_context = session_cluster and options.context_bytes
        brings_local_context = context and not session_cluster
        if asks_for_remote_context or brings_local_context:
            reason = "only the cluster that has the session selects a context"
            raise error("INVALID_HEADER", name="mq9-context", reason=reason)
        if is_copy or not (needs_call(options) or context):
            raise error("INVALID_REQUEST", reason="an ordinary message travels in a batch")
        is_in_third_cluster = (
            b"@" in options.session and session_cluster != self.actor.name.encode()
        )
        if is_in_third_cluster:
            raise error(
                "INVALID_HEADER",
                name="mq9-session",
                reason="must be in the cluster of the caller, or of the agent",
            )
        return header

    def _discover(self, call: Call, done: Answered) -> None:
        """Search only this cluster. The field `within` marks the search as that of a peer."""
        parse_discover(call.body)
        query = {**read(_objects, call.body), "clusters": None, "page": 1}
        body = msgspec.json.encode({**query, "within": query.get("within") or []})
        self._check_size(len(body))
        self._port.relay(DISCOVER.encode(), b"", body, partial(self._on_reply, done))


def _answer(done: Answered, result: bytes | Mq9Error) -> None:
    if isinstance(result, Mq9Error):
        done(result, b"")
    else:
        done(None, result)
