"""The one answer to "may this message be stored here?", for each way of a SEND.

    way                       messages                                      asks
    `MessageWriter.send`      one, with any options                         `fits`, in `check_room`
    `Sends.open_task`         one that only opens a task                    the same
    `MessageWriter.send_burst`  many to one mailbox                           `is_open` and `left`, once for all
    `MixedSends`              many to several mailboxes                     `fits`
    `stage_part` in C         the same, for the usual ones                  `Mailbox.accepts_bursts`, and `limits_for_c`

The answer is "yes" or "not without a decision". Only `MessageWriter.check_room` makes this decision: it asks the rules of an
extension, removes old messages, or raises the error. So each other way stops at the first message without a "yes".

The work of an accepted task asks `fits_overdraft` instead, and beyond that `is_above_floor`.
"""

from __future__ import annotations

from broker_node.mailbox.host import PartitionHost
from broker_node.mailbox.model import Mailbox, StorageBackend
from broker_node.mailbox.quota_use import Fill
from mq9.limits import (
    FOLLOWER_RESERVE_FRACTION,
    OVERDRAFT_BYTES_MIN,
    OVERDRAFT_FRACTION,
    SUBTASKS_MAX,
)


class Room:
    """The limits of mailboxes, accounts and stores. It changes nothing."""

    def __init__(self, host: PartitionHost) -> None:
        self.messages_max = host.settings.max_mailbox_messages
        self.bytes_max = host.settings.max_mailbox_bytes
        self._full_accounts = host.accounts.full
        self._accounts = host.accounts
        self._disk = host.disk

    def fits(self, mailbox: Mailbox, size: int) -> bool:
        """Whether one more message of this size can be stored without a decision."""
        messages, size_bytes = self.left(mailbox)
        return messages > 0 and size <= size_bytes and self.is_open(mailbox, size)

    def left(self, mailbox: Mailbox) -> tuple[int, int]:
        """The messages and the bytes up to the limits of the mailbox. Negative: transfers have exceeded a limit."""
        return self.messages_max - mailbox.limited_messages, self.bytes_max - mailbox.size_bytes

    def is_open(self, mailbox: Mailbox, size: int) -> bool:
        """Whether only `left` limits the next messages, which have this size together."""
        return mailbox.accepts_bursts and self.has_storage(mailbox, size)

    def has_storage(self, mailbox: Mailbox, size: int) -> bool:
        """Whether the disk or the memory, and the account of the mailbox, can take so many more bytes."""
        backend, account = mailbox.backend, mailbox.definition.account
        if not backend.is_writable or account in self._full_accounts:
            return False
        return backend.in_memory is None or backend.has_room(account, size)

    def limits_for_c(self) -> tuple[int, int]:
        """The limits with which `stage_part` computes `left`, because a call for each message would take too long.

        It takes only writable stores on a disk. It knows no accounts, so it gets no room while one of them is full.
        """
        return (0, 0) if self._full_accounts else (self.messages_max, self.bytes_max)

    def of_mailbox(self, mailbox: Mailbox) -> Fill:
        """The use of its own limit."""
        return Fill(mailbox.size_bytes, self.bytes_max)

    def of_quota(self, mailbox: Mailbox) -> Fill | None:
        """The use of the quota of its account, with its staged changes."""
        fill = self._accounts.quotas.fill_of(mailbox.definition.account)
        return fill and fill._replace(
            used_bytes=fill.used_bytes + mailbox.size_bytes - mailbox.counted_bytes
        )

    def fullest(self, mailbox: Mailbox, fraction: float) -> Fill:
        """Of these two, the one with more bytes above this part of its limit."""
        own, quota = self.of_mailbox(mailbox), self.of_quota(mailbox)
        return quota if quota is not None and quota.above(fraction) > own.above(fraction) else own

    # --- The overdraft --------------------------------------------------------------------------------------------

    def fits_overdraft(self, mailbox: Mailbox, size: int, share: float = 1) -> bool:
        """Whether accepted work of this size stays within the limits, and this `share` of the overdraft beyond them."""
        if self.fits(mailbox, size):
            return True
        messages_over = mailbox.limited_messages - self.messages_max
        if messages_over >= max(self.messages_max * OVERDRAFT_FRACTION, SUBTASKS_MAX):
            return False
        fits_mailbox = _is_covered(self.of_mailbox(mailbox), size, share)
        return fits_mailbox and self.has_storage_overdraft(
            mailbox.backend, mailbox.definition.account, size, share
        )

    def has_storage_overdraft(
        self, backend: StorageBackend, account: str, size: int, share: float = 1
    ) -> bool:
        """`has_storage` for accepted work. Memory has no overdraft."""
        quota = self._accounts.quotas.fill_of(account) or Fill(
            self._accounts.above_share.get(account, 0), 0
        )
        if not (_is_covered(quota, size, share) and backend.has_room(account, size)):
            return False
        if backend.is_writable:
            return True
        fraction = 1 - FOLLOWER_RESERVE_FRACTION * share
        has_reserve = backend.store.stat().reserve_bytes > 0
        return (
            has_reserve
            and self.is_above_floor(backend, size, fraction)
            and backend.commit.have_replicas_reserve()
        )

    def is_above_floor(self, backend: StorageBackend, size: int, fraction: float) -> bool:
        """Whether the disks of a backend keep this fraction of their reserve with so many bytes."""
        if backend.is_writable:
            return True
        return self._disk.is_above_floor(backend.store.stat(), backend.commit, size, fraction)


def _is_covered(fill: Fill, size: int, share: float) -> bool:
    return fill.above(1) + size <= share * max(
        fill.limit_bytes * OVERDRAFT_FRACTION, OVERDRAFT_BYTES_MIN
    )
