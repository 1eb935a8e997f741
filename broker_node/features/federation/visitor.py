"""The peer at the other end of one link, as a client of this broker: its calls run with the grants of its user."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from itertools import count
from typing import Any, Final

import msgspec

from broker_node.core import FROM_PEER, Broker, Port, parse_discover
from broker_node.features.federation.addresses import arriving_header, check_name
from broker_node.features.federation.commands import SEND, TASK_COMMANDS
from broker_node.features.federation.discovery import DISCOVER
from broker_node.features.federation.inbox import Shipment
from broker_node.features.federation.origins import TO_PEER
from broker_node.features.federation.wire import STORE, Answered, Call, one_line, read
from mq9.access.principal import Actor, Author, Identity, Principal
from mq9.errors import error
from mq9.peers import ClusterNames
from mq9.protocol.headers import with_lines, without_idempotency_id

_ids: Final = count(1 << 47)  # between those of this broker's clients and those of other brokers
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
        policy, name = self._policy, self.actor.name
        self._port.account = Principal(
            name, (policy.identities.groups_of(name) if policy is not None else None) or frozenset()
        )
        self._port.access = self._host.access.access_of(
            Identity(self._port.account, self.actor.method, ""), self.actor.address
        )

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
        if call.kind not in (STORE, SEND, *TASK_COMMANDS):
            raise error("UNKNOWN_COMMAND", subject=one_line(call.kind))
        check_name(call.address)
        if call.kind == STORE:
            self._ship(
                Shipment(
                    Author(*self._port.account, self.actor.address),
                    self.actor,
                    call.address,
                    call.body,
                ),
                done,
            )
        else:
            header = self._task_header(call) if call.kind == SEND else b""
            self._check_size(len(header) + len(call.body))
            self._port.relay(
                f"{call.kind}.".encode() + call.address,
                header,
                call.body,
                partial(self._on_reply, done),
            )

    def _check_size(self, size: int) -> None:
        if size > (limit := self._host.settings.max_payload):
            raise error("PAYLOAD_TOO_LARGE", size=size, limit=limit)

    def _on_reply(self, done: Answered, _: bytes, payload: bytes) -> None:
        """Pass the reply to a command on as the answer to its call."""
        self.update_access()
        done(None, payload)

    def _task_header(self, call: Call) -> bytes:
        """Return the checked header block of a task message from the peer.

        All users of the peer are one user here, so each idempotency id is combined with its sender.
        """
        header, is_copy = arriving_header(self._names, call.header, call.sender, self.actor.name)
        options = TO_PEER.parse(header)
        if is_copy or not options.task:
            raise error("INVALID_REQUEST", reason="only messages of tasks travel outside a batch")
        if (
            b"@" in options.session
            and self._names.peer_of(options.session) != self.actor.name.encode()
        ):
            raise error(
                "INVALID_HEADER",
                name="mq9-session",
                reason="must be in the cluster of the caller, or of the agent",
            )
        if not options.idempotency_id:
            return header
        owned = blake2b(
            f"{call.sender}@{self.actor.name} ".encode() + options.idempotency_id, digest_size=16
        ).hexdigest()
        return with_lines(without_idempotency_id(header), f"mq9-msg-id: {owned}\r\n".encode())

    def _discover(self, call: Call, done: Answered) -> None:
        parse_discover(call.body)
        query = {**read(_objects, call.body), "clusters": None, "page": 1}
        body = msgspec.json.encode({**query, "within": query.get("within") or []})
        self._check_size(len(body))
        self._port.relay(DISCOVER.encode(), b"", body, partial(self._on_reply, done))
