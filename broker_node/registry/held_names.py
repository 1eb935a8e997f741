"""Holds the names of stopped agents, so that only their owners can register them again.

- All client releases send the same UNREGISTER at exit, so the broker decides: it holds the name if
  the registration had `instance` or has expired. An UNREGISTER with `release` or without `mailbox`
  frees it.
- Without access control, the same network counts as the owner, because some applications create a
  new mailbox and token at each start.
- The name is free once its mailbox is gone, which the leader checks periodically and before it
  rejects a registration.
- A dead letter creates no mailbox under a held name, because `send` is enough to choose a
  dead-letter address.

See docs/design/routing.md#held-names.
"""

import hmac
from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import islice

from broker_node.registry.agents import order_at
from broker_node.registry.clients import NOBODY, Registrant
from broker_node.registry.flatten import parse_object
from broker_node.registry.records import Hold, Registration, hold_key, pack
from broker_node.registry.requests import AgentBody
from broker_node.storage.interface import Batch, Table
from mq9.common.base.shares import Shares
from mq9.common.config.limits import HELD_NAME_CHECK_S, HELD_NAMES_CHECKED_PER_TICK
from mq9.errors import Mq9Error, error
from mq9.protocol.agent_names import hashed_address


def is_owner(hold: Hold, body: AgentBody, client: Registrant) -> bool:
    """Return whether the client may use or release a held name."""
    if hold.owner_hash and hmac.compare_digest(hold.owner_hash, body.owner_hash):
        return True
    if client is not NOBODY and client.account == hold.account:
        # A login proves ownership. A network does so only if the program cannot have the token:
        # it has chosen another mailbox, or it gets a new token at each start.
        has_other_mailbox = "instance" in body.fields and body.mailbox != hold.mailbox
        if client.is_user or has_other_mailbox or not hold.has_lasting_token:
            return True
    return client.has_grant(hold.mailbox)


def refusal(hold: Hold) -> Mq9Error:
    """Return the error for a client that is not the owner."""
    advice = "its owner or the operator releases the name with `mq9 agent unregister`"
    return error(
        "FORBIDDEN", reason=f"another client owns this agent, also while it is stopped; {advice}"
    )


def name_order(registration: Registration) -> int:
    """Return since when the name has led to its owner's mailboxes. See `order_at`."""
    return (
        registration.name_order or registration.mailbox_order or order_at(registration.created_ms)
    )


class HeldNames:
    """The held names in the slots that this broker leads. Each has a row.

    In all methods, `key` is the key of the agent.
    """

    def __init__(self, limit: int, has_users: Callable[[], bool]) -> None:
        """`RegistryHost` describes `has_users`."""
        self._has_users = has_users
        self._shares = Shares(limit)
        # by the beginning of the key of the agent, and by this key
        self._by_slot: dict[bytes, dict[bytes, Hold]] = {}
        # by the key of the agent: when to look for its mailbox
        self._checks: OrderedDict[bytes, int] = OrderedDict()

    def __iter__(self) -> Iterator[Hold]:
        return (hold for holds in self._by_slot.values() for hold in holds.values())

    def get(self, key: bytes) -> Hold | None:
        """Return the hold of a name, if any."""
        holds = self._by_slot.get(key[:2])
        return holds.get(key) if holds else None

    def hold_for(
        self, registration: Registration, now_ms: int, *, has_expired: bool = False
    ) -> Hold | None:
        """Return the hold that remains when a registration ends, or None if its name is free."""
        if not (registration.owner_hash or self._has_users()):
            return None
        is_program = False
        if b'"instance"' in registration.body:  # This spares most bodies the parser.
            body = parse_object(registration.body.decode())
            is_program = body is not None and "instance" in body
        if not (is_program or (has_expired and registration.owner_hash)):
            return None
        name, mailbox = registration.name, registration.mailbox
        return Hold(
            name=name,
            mailbox=mailbox,
            owner_hash=registration.owner_hash,
            account=registration.account,
            order=name_order(registration),
            since_ms=now_ms,
            has_lasting_token=is_program and mailbox in (name, hashed_address(name)),
        )

    def stage(self, batch: Batch, key: bytes, hold: Hold) -> None:
        """Hold a name, unless its account has its share of them."""
        if self._shares.has_capacity(hold.account):
            batch.put(Table.AGENT, hold_key(key), pack(hold_key(key), hold))
            self.add(key, hold, hold.since_ms)

    def stage_release(self, batch: Batch, key: bytes) -> None:
        """Release a name, if it is held."""
        if self.get(key) is not None:
            batch.delete(Table.AGENT, hold_key(key))
            self._remove(key)

    def stage_end(
        self, batch: Batch, key: bytes, new: Hold | None, may_release: Callable[[Hold], bool]
    ) -> None:
        """Hold or release the name of an agent that is unregistered.

        `new` comes from `hold_for`. An earlier hold stays, unless the client releases the name.
        """
        hold = self.get(key) or new
        if hold is None:
            return
        if may_release(hold):
            self.stage_release(batch, key)
        elif hold is new:
            self.stage(batch, key, hold)

    def add(self, key: bytes, hold: Hold, now_ms: int) -> None:
        """Remember a hold that is stored or staged."""
        self._remove(key)
        self._by_slot.setdefault(key[:2], {})[key] = hold
        self._checks[key] = now_ms + 1000 * HELD_NAME_CHECK_S
        self._shares.add(hold.account)

    def _remove(self, key: bytes) -> None:
        if (hold := self._by_slot.get(key[:2], {}).pop(key, None)) is not None:
            del self._checks[key]
            self._shares.add(hold.account, -1)

    def drop_slot(self, slot: bytes) -> None:
        """Forget the holds of a slot that another broker leads."""
        for key in list(self._by_slot.get(slot, ())):
            self._remove(key)

    def take_due(self, now_ms: int) -> list[Hold]:
        """Return some holds for which it is time to check that their mailboxes still exist."""
        due = [
            key
            for key, due_ms in islice(self._checks.items(), HELD_NAMES_CHECKED_PER_TICK)
            if due_ms <= now_ms
        ]
        for key in due:
            self._checks[key] = now_ms + 1000 * HELD_NAME_CHECK_S
            self._checks.move_to_end(key)
        return [self._by_slot[key[:2]][key] for key in due]
