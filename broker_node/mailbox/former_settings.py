"""The settings of a removed mailbox, for the mailbox that the broker creates for its agent.

    STEP    slot and 0, FORMER_SETTINGS, address   FormerSettings
    EXPIRY  the next check of the row

An agent outlives its mailbox if the mailbox expires, or if an operator removes it to drop a
backlog. The broker then creates another one (commands/agent_mailboxes.py), which must have the same
limits: the running program does not set them again. A mailbox does not know whether an agent has
registered it, so each one with settings leaves a row. The first check follows at once, and deletes
the row unless an agent has the address.

The row is then checked hourly. Only an agent that had the address before the removal inherits the
settings. A later one could otherwise send its dead letters to a stranger.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from broker_node.base.callbacks import ignore_result
from broker_node.mailbox.model import Definition, Mailbox
from broker_node.registry.agents import order_at
from broker_node.registry.clients import MailboxOwner
from broker_node.storage.interface import Table
from broker_node.storage.layout import ExpiryKind, StepRow, name_in_pin_key, pin_key, slot_of
from broker_node.storage.records import verified_payload, with_checksum

if TYPE_CHECKING:
    from broker_node.mailbox.mailboxes import Mailboxes

_RECHECK_MS: Final = 3_600_000  # between two checks, while an agent has the unused address
# The fields of a definition that the next mailbox gets.
_KEPT: Final = (
    "max_deliver", "retry_delay_ms", "dead_letter", "author", "is_by_grant", "ack_wait_ms",
    "attempt_timeout_ms", "key_limit", "hold_key", "rate_limit", "overtake_limit", "task_keep_s",
    "retention", "group_keep_s", "agent", "pause",
)  # fmt: skip
_DEFAULTS: Final = Definition(mailbox=0, created_ms=0)


class FormerSettings(msgspec.Struct, array_like=True, frozen=True):
    """The row of a removed mailbox. Stored as a msgpack array: append fields with defaults."""

    settings: Definition
    removed_ms: int
    check_ms: int  # the time of the valid EXPIRY row


_decoder: Final = msgspec.msgpack.Decoder(FormerSettings)


def with_settings(definition: Definition, former: Definition) -> Definition:
    """Return `definition` with the settings of `former`."""
    return replace(definition, **{name: getattr(former, name) for name in _KEPT})


def keep_settings(mailboxes: Mailboxes, mailbox: Mailbox) -> None:
    """Store the settings of a mailbox that is removed with the open batch."""
    definition, key = mailbox.definition, _key(mailboxes, mailbox.address)
    is_of_protocol = definition.stream or definition.attached or definition.is_hidden
    if is_of_protocol:
        return
    settings, now_ms = with_settings(_DEFAULTS, definition), mailboxes.clock.wall_ms()
    if settings != _DEFAULTS:
        _stage(mailboxes, key, FormerSettings(settings, now_ms, check_ms=now_ms))
    elif _read(mailboxes, key) is not None:
        _stage(mailboxes, key, None)


def former_settings(mailboxes: Mailboxes, address: bytes, owner: MailboxOwner) -> Definition:
    """Return the settings of the last mailbox at this address, if the agent had the address then.

    An agent that came later must not inherit the dead-letter mailbox of a stranger.
    """
    former = _read(mailboxes, _key(mailboxes, address))
    if former is None or owner.order >= order_at(former.removed_ms + 1):
        return _DEFAULTS
    return former.settings


def check_settings(mailboxes: Mailboxes, key: bytes, is_closed: Callable[[], bool]) -> None:
    """An EXPIRY row is due: delete the settings, unless an agent can still need them."""
    former, now_ms = _read(mailboxes, key), mailboxes.clock.wall_ms()
    if former is None or former.check_ms > now_ms:
        return
    address = name_in_pin_key(key)
    if mailboxes.lookup(address) is not None:
        _stage(mailboxes, key, None)
        return
    _stage(mailboxes, key, replace(former, check_ms=now_ms + _RECHECK_MS))

    def on_owner(owner: MailboxOwner | None) -> None:
        if owner is not None or is_closed() or address in mailboxes.retired:
            return
        # While the registry was asked, another mailbox may have left its settings here.
        latest = _read(mailboxes, key)
        if latest is not None and latest.removed_ms == former.removed_ms:
            _stage(mailboxes, key, None)
            mailboxes.durable.delete_expiry(now_ms + _RECHECK_MS, ExpiryKind.FORMER_SETTINGS, key)

    mailboxes.owner.find_mailbox_owner(address.decode(), on_owner, on_unknown=lambda: None)


def _key(mailboxes: Mailboxes, address: bytes) -> bytes:
    return pin_key(slot_of(address, mailboxes.slots), address, StepRow.FORMER_SETTINGS)


def _read(mailboxes: Mailboxes, key: bytes) -> FormerSettings | None:
    row = mailboxes.durable.store.get(Table.STEP, key)
    return None if row is None else _decoder.decode(verified_payload(key, row))


def _stage(mailboxes: Mailboxes, key: bytes, former: FormerSettings | None) -> None:
    backend = mailboxes.durable
    if former is None:
        backend.commit.batch.delete(Table.STEP, key)
    else:
        backend.commit.batch.put(
            Table.STEP, key, with_checksum(key, msgspec.msgpack.encode(former))
        )
        backend.put_expiry(former.check_ms, ExpiryKind.FORMER_SETTINGS, key)
    backend.commit.then(ignore_result)
