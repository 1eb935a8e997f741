"""Decides who gets a dead letter that returns to its origin, or the input of a retried task.

The result is the *audience* in the header mq9-returned (mq9/protocol/returned.py), which the
readers in reading/ apply. Only the leader of the origin knows its groups, so the slot of the letter
asks it. docs/design/redrive.md has the rules.
"""

from collections.abc import Callable
from typing import Final
from urllib.parse import unquote

import msgspec

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.tasks.inputs import Inputs
from broker_node.mailbox.writing.transfers import ReplyDone, Transfers
from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS, slot_of, tier_range
from mq9.common.config.features import RETURNED_LETTERS
from mq9.errors import Mq9Error, error
from mq9.protocol import returned

AUDIENCE: Final = b"$mq9.IN.LETTER.AUDIENCE"  # The subject of a request to another slot's leader.


class Return(msgspec.Struct, array_like=True, frozen=True):
    """An AUDIENCE request. Brokers send it as a msgpack array: append fields with defaults."""

    origin: bytes
    first_id: int  # of the first original
    group: bytes | None  # as in a header; None: the letter is from a release that has named none
    fallback_group: str | None = None
    is_task: bool = False


def tier_of(mailbox: Mailbox, msg_id: int) -> int | None:
    """Return the tier of a stored message, or None. This downloads nothing from an archive."""
    for tier in range(TIERS):
        if mailbox.store.keys(Table.MESSAGE, *tier_range(mailbox.id, tier, msg_id - 1, msg_id), 1):
            return tier
    return None


class Returns:
    """Finds the audience of the messages that return to, or from, one partition."""

    def __init__(
        self, mailboxes: Mailboxes, groups: GroupStore, transfers: Transfers, inputs: Inputs
    ) -> None:
        self._inputs = inputs
        self._mailboxes = mailboxes
        self._groups = groups
        self._transfers = transfers

    def find_audience(
        self, source: Mailbox, back: Return, done: Callable[[Mq9Error | None, bytes], None]
    ) -> None:
        """Call `done` with the audience of a letter in `source`. Can also raise the error."""
        if source.backend.has_address(back.origin):
            done(None, self._audience_at_origin(back))
            return

        def on_reply(failure: Mq9Error | None, audience: bytes) -> None:
            if self._transfers.is_closed:
                failure = error("UNAVAILABLE", reason="the mailbox is moving to another broker")
            done(failure, audience)

        slot = slot_of(back.origin, self._mailboxes.slots)
        self._mailboxes.owner.request_slot(slot, AUDIENCE, msgspec.msgpack.encode(back), on_reply)

    def on_request(self, body: bytes, done: ReplyDone) -> None:
        """Tell another slot the audience of its letter."""
        done(None, self._audience_at_origin(msgspec.msgpack.decode(body, type=Return)))

    def mark_rerun(self, mailbox: Mailbox, task: Task, header: bytes) -> bytes:
        """Return the header block for the copy of its input with which a task runs again."""
        first = self._inputs.find(mailbox, task)
        if first is None or self._mailboxes.owner.feature_level < RETURNED_LETTERS:
            return header
        first_id = returned.first_id_in(header) or first.msg_id
        group = returned.encoded(task.record.group or "")
        back = Return(mailbox.address, first_id, group, is_task=True)
        return returned.marked(header, first_id, self._audience(mailbox, back))

    def _audience_at_origin(self, back: Return) -> bytes:
        mailbox = self._mailboxes.lookup(back.origin)
        # A missing mailbox has no earlier readers. The check of the transfer decides about it.
        return returned.EVERYBODY if mailbox is None else self._audience(mailbox, back)

    def _audience(self, mailbox: Mailbox, back: Return) -> bytes:
        """Return who gets the message. Raises INVALID_REQUEST if no group would."""
        if not mailbox.groups_loaded:
            self._groups.load(mailbox)
        names = set(map(returned.encoded, mailbox.groups))
        has_other_groups = len(names) > 1 if back.group is None else bool(names - {back.group})
        # Without the original, a reader that was behind has no other way to get the message.
        if not has_other_groups and tier_of(mailbox, back.first_id) is None:
            return returned.EVERYBODY
        if back.is_task or back.group in names:  # Any group with workers can take a task.
            return back.group or b""
        if back.fallback_group is not None and back.fallback_group in mailbox.groups:
            return returned.encoded(back.fallback_group)
        raise error("INVALID_REQUEST", reason=_refusal(back))


def _refusal(back: Return) -> str:
    """Say why a letter has no group to return to, and what helps."""
    if back.fallback_group is not None:
        return f"the mailbox of this letter has no group {back.fallback_group!r}"
    if back.group is None:
        cause = "this letter of an earlier release does not name the group that gave it up"
    else:
        cause = f"the group {unquote(back.group)!r}, which gave this letter up, is gone"
    return f"{cause}, and others may have processed the message; name a fallback group to get it"
