"""Pins: the agents that brokers have chosen for an idempotency id, or for a conversation.

    STEP    slot and 0, PIN, name   the `Pin`
    EXPIRY  the end of the pin

The name of a pin selects its slot, so one leader orders all requests about it. Each request can be
repeated. See docs/design/routing.md#selection.

The pin of an id makes retries and concurrent duplicates reach one mailbox, which deduplicates them.
The first `Claim` decides the agent, and each claiming request becomes a *holder*. A holder
withdraws only if its message was certainly not stored, and another agent can be chosen only when no
holder is left. The pin lasts for the deduplication window, or for as long as a task keeps the id,
which `expire` asks its mailbox.

The pin of a conversation keeps its messages with one agent, for as long as that agent fits.
"""

from collections.abc import Callable, Iterator
from functools import partial
from hashlib import blake2b
from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.base.callbacks import Done, ignore_result
from broker_node.base.holdings import holds
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import RoutingChoice
from broker_node.mailbox.shared.survey import Load
from broker_node.mailbox.writing.transfers import ReplyDone, Transfers
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, pin_key, slot_of
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import CONVERSATION_AGENTS_MAX, CONVERSATION_PIN_S
from mq9.errors import Mq9Error

PIN: Final = b"$mq9.IN.ROUTING.PIN"
PERMANENT: Final = 0  # A holder that never withdraws.
_HOLDERS_MAX: Final = 8  # Further holders of a pin count as PERMANENT.
# The pin of a conversation stays this much longer, so that most of its messages write nothing.
_RENEWAL_MS: Final = 3_600_000
_RECHECK_MS: Final = 60_000  # Ask again after this time if the mailbox of a task does not reply.
# The time from a claim until its mailbox knows the task. It exceeds _RECHECK_MS, so that a claim
# changes the pin, which voids a running check.
_ARRIVAL_MS: Final = 2 * _RECHECK_MS
_CHUNK: Final = internal_bound("mailbox.pins.chunk", 64)


class Pin(msgspec.Struct, array_like=True, frozen=True):
    """The row of a pin. Stored as a msgpack array: append fields with defaults."""

    until_ms: int = 0  # 0 means that there is no pin.
    choice: RoutingChoice | None = None  # For an id: the chosen agent.
    holders: frozenset[int] = frozenset()  # For an id: the requests that may have stored a message.
    # For a conversation: pairs of the digest of a need and a mailbox, the latest first.
    agents: tuple[tuple[bytes, str], ...] = ()
    # The chosen msg_id of a task, with its owner. The pin stays while the mailbox keeps this id.
    identity: bytes = b""


class PinRequest(msgspec.Struct, array_like=True, frozen=True, tag=True):
    """A request about one pin. The name of each subclass is its tag on the wire.

    Brokers send it as a msgpack array: append fields with defaults.
    """

    name: bytes


class Claim(PinRequest, frozen=True):
    """Proposes an agent for an id. The reply is the first choice for this id, or None."""

    holder: int
    proposal: RoutingChoice | None
    keep_ms: int
    identity: bytes = b""


class Withdraw(PinRequest, frozen=True):
    """Removes a holder that has stored nothing. The reply is whether no holder is left."""

    holder: int


class Stay(PinRequest, frozen=True):
    """Asks for the agent of a conversation. The reply is its mailbox, or "" for the proposal."""

    need: bytes
    best: list[str]
    sufficient: list[str]  # Others fit better, so these mailboxes stay only for the same need.
    proposal: str
    is_dry_run: bool


class Follow(PinRequest, frozen=True):
    """Reports that a task of the conversation has moved to another mailbox."""

    old: str
    new: str


_NO_PIN: Final = Pin()
_pins: Final = msgspec.msgpack.Decoder(Pin)
_requests: Final[msgspec.msgpack.Decoder[Claim | Withdraw | Stay | Follow]] = (
    msgspec.msgpack.Decoder(Claim | Withdraw | Stay | Follow)
)


def digest(*parts: object) -> bytes:
    """Hash the parts. Stored names contain the result, so it must never change."""
    return blake2b(msgspec.msgpack.encode(parts), digest_size=16).digest()


def pin_name(tenant: str, *parts: object) -> bytes:
    """Return the name of a pin. Those of a tenant share a prefix, so its removal finds them."""
    return _tenant_prefix(tenant) + digest(*parts)


def _tenant_prefix(tenant: str) -> bytes:
    return digest(tenant)[:8]


# Asks for the load of a mailbox, which also says whether a task there holds an idempotency id. The
# arguments are the address, the callback for the reply, and this id.
AskLoad = Callable[[bytes, Callable[[Load], None], bytes], None]


@holds(for_requests="_staged")
class Pins:
    """Stores the pins of one partition, and answers the requests about them."""

    def __init__(self, mailboxes: Mailboxes, transfers: Transfers, ask_load: AskLoad) -> None:
        self._mailboxes, self._transfers, self._ask_load = mailboxes, transfers, ask_load
        self._backend = mailboxes.durable
        self._clock = mailboxes.clock
        self._staged: dict[bytes, Pin] = {}  # The pins whose commit has not returned, by key.

    def notify(self, request: PinRequest) -> None:
        """Send a request to the leader of its pin. It can get lost."""
        slot, body = self._backend.slot_of(request.name), msgspec.msgpack.encode(request)
        if slot is None:
            self.on_request(body, ignore_result)
        else:
            self._mailboxes.owner.request_slot(slot, PIN, body, ignore_result)

    def on_request(self, body: bytes, done: ReplyDone) -> None:
        """Reply to PIN, when the state that the reply reports is durable."""
        request = _requests.decode(body)
        key = pin_key(slot_of(request.name, self._mailboxes.slots), request.name)
        pin = self._read(key)
        # An ended pin counts as missing, unless a task may still keep its id.
        if pin.until_ms <= self._clock.wall_ms() and not pin.identity:
            pin = _NO_PIN
        reply: object = None
        with self._backend.commit.atomic():
            if isinstance(request, Claim):
                reply = self._claim(key, pin, request)
            elif isinstance(request, Withdraw):
                reply = self._withdraw(key, pin, request)
            elif isinstance(request, Stay):
                reply = self._stay(key, pin, request)
            else:
                self._follow(key, pin, request)
            self._backend.commit.then(done, msgspec.msgpack.encode(reply))

    def _claim(self, key: bytes, pin: Pin, claim: Claim) -> RoutingChoice | None:
        if pin.choice is None:
            if claim.proposal is None:
                return None
            self._check_storage()
            pin = Pin(self._clock.wall_ms() + claim.keep_ms, claim.proposal)
        if PERMANENT not in pin.holders:
            holder = claim.holder if len(pin.holders) < _HOLDERS_MAX else PERMANENT
            pin = replace(pin, holders=pin.holders | {holder})
        identity = pin.identity or claim.identity
        if identity:
            until_ms = max(pin.until_ms, self._clock.wall_ms() + _ARRIVAL_MS)
            pin = replace(pin, identity=identity, until_ms=until_ms)
        self._stage(key, pin)
        return pin.choice

    def _withdraw(self, key: bytes, pin: Pin, request: Withdraw) -> bool:
        others = pin.holders - {request.holder}
        self._stage(key, replace(pin, holders=others) if others else Pin())
        return not others

    def _stay(self, key: bytes, pin: Pin, stay: Stay) -> str:
        def fits(need: bytes, mailbox: str) -> bool:
            return mailbox in stay.best or (need == stay.need and mailbox in stay.sufficient)

        kept = next((mailbox for need, mailbox in pin.agents if fits(need, mailbox)), "")
        chosen = kept or stay.proposal
        if chosen and not stay.is_dry_run:
            self._check_storage()
            agents = ((stay.need, chosen), *[each for each in pin.agents if each[0] != stay.need])
            needed_ms = self._clock.wall_ms() + CONVERSATION_PIN_S * 1000
            until_ms = pin.until_ms if pin.until_ms >= needed_ms else needed_ms + _RENEWAL_MS
            self._stage(key, Pin(until_ms, agents=agents[:CONVERSATION_AGENTS_MAX]))
        return kept

    def _follow(self, key: bytes, pin: Pin, follow: Follow) -> None:
        agents = tuple(
            (need, follow.new if mailbox == follow.old else mailbox) for need, mailbox in pin.agents
        )
        self._stage(key, replace(pin, agents=agents))

    def _check_storage(self) -> None:
        """Raise the error of the backend if it cannot store a new pin."""
        if self._backend.is_writable:
            return
        if not self._mailboxes.capacity.has_storage_overdraft(self._backend, "", 0):
            raise self._backend.refuse()

    # --- Rows -------------------------------------------------------------------------------------

    def expire(self, key: bytes) -> None:
        """Delete a pin whose EXPIRY row is due, unless it was extended or a task keeps its id.

        An extended pin has another EXPIRY row. For a task, the pin stays for _RECHECK_MS while its
        mailbox is asked.
        """
        pin, now_ms = self._read(key), self._clock.wall_ms()
        if pin.until_ms > now_ms:
            return
        if pin.choice is None or not pin.identity:
            self._stage(key, Pin())
            return
        checked = replace(pin, until_ms=now_ms + _RECHECK_MS)
        self._stage(key, checked)
        self._ask_load(
            pin.choice.routing.mail_address.encode(),
            partial(self._on_checked, key, checked),
            pin.identity,
        )

    def _on_checked(self, key: bytes, pin: Pin, load: Load) -> None:
        """Keep the pin for as long as the mailbox keeps its id, or else delete it."""
        is_unknown = load.refusal is not None and not load.exists
        if is_unknown or self._transfers.is_closed or self._read(key) != pin:
            return
        with self._backend.commit.atomic():
            if load.held_ms:
                self._stage(key, replace(pin, until_ms=self._clock.wall_ms() + load.held_ms))
            else:
                self._stage(key, Pin())

    def keys_of(self, tenant: str, slot: int) -> Iterator[bytes]:
        """Yield the keys of the stored pins of a tenant in one slot."""
        start = pin_key(slot, _tenant_prefix(tenant))
        stop = start + b"\xff" * 17
        while keys := self._backend.store.keys(Table.STEP, start, stop, _CHUNK):
            yield from keys
            start = keys[-1] + b"\0"

    def remove(self, key: bytes, done: Done) -> None:
        self._stage(key, Pin())
        self._backend.commit.then(done)

    def _read(self, key: bytes) -> Pin:
        """Return a pin with its staged changes, or an empty pin if there is none."""
        if key in self._staged:
            return self._staged[key]
        row = self._backend.store.get(Table.STEP, key)
        return _NO_PIN if row is None else _pins.decode(verified_payload(key, row))

    def _stage(self, key: bytes, pin: Pin) -> None:
        """Stage the rows of a pin. A pin without `until_ms` deletes them."""
        backend, old = self._backend, self._read(key)
        if pin == old:
            return
        if old.until_ms:
            backend.delete_expiry(old.until_ms, ExpiryKind.PIN, key)
        if pin.until_ms:
            backend.commit.batch.put(
                Table.STEP, key, with_checksum(key, msgspec.msgpack.encode(pin))
            )
            backend.put_expiry(pin.until_ms, ExpiryKind.PIN, key)
        else:
            backend.commit.batch.delete(Table.STEP, key)
        self._staged[key] = pin
        backend.commit.then(self._on_committed, key, pin)

    def _on_committed(self, _: Mq9Error | None, key: bytes, pin: Pin) -> None:
        if self._staged.get(key) is pin:
            del self._staged[key]
