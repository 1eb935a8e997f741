"""Says whether a mailbox has capacity for a message. Every way of a SEND asks here.

    way                         messages                     asks
    `MessageWriter.send`        one, with any options        `fits`, in `check_capacity`
    `AtomicSends.open_task`     one that only opens a task   `fits`, in `check_capacity`
    `MessageWriter.send_burst`  many, to one mailbox         `is_open` and `left`, once for all
    `MixedSends`                many, to several mailboxes   `fits`
    `stage_part` in C           the usual ones of these      `accepts_bursts` and `limits_for_c`

The answer is "yes" or "not without a decision", never "no". Only `MessageWriter.check_capacity`
makes that decision: it asks the rules of an extension, removes old messages, or raises the error.
So each faster way stops at the first message without a "yes", and leaves that message to the
writer.

A task that was accepted must be able to finish, so its work may exceed the limits by an
*overdraft*. For such work, `MessageWriter.check_overdraft` asks `fits_overdraft` and decides.
Beyond the overdraft, `MessageWriter.check_floor` asks `is_above_floor`.
"""

from broker_node.mailbox.host import PartitionHost
from broker_node.mailbox.model import Mailbox, StorageBackend
from broker_node.mailbox.quota_use import Fill
from mq9.common.config.limits import (
    FOLLOWER_RESERVE_FRACTION,
    OVERDRAFT_BYTES_MIN,
    OVERDRAFT_FRACTION,
    SUBTASKS_MAX,
)


class CapacityLimits:
    """Compares mailboxes, accounts and stores with their limits. It changes nothing."""

    def __init__(self, host: PartitionHost) -> None:
        self.messages_max = host.settings.max_mailbox_messages
        self.bytes_max = host.settings.max_mailbox_bytes
        self._full_accounts = host.accounts.full
        self._accounts = host.accounts
        self._disk = host.disk

    def fits(self, mailbox: Mailbox, size: int) -> bool:
        """Return whether one more message of this size can be stored without a decision."""
        messages, size_bytes = self.left(mailbox)
        return messages > 0 and size <= size_bytes and self.is_open(mailbox, size)

    def left(self, mailbox: Mailbox) -> tuple[int, int]:
        """Return the messages and the bytes that are left up to the limits of the mailbox.

        The numbers are negative if transfers or an overdraft have exceeded a limit.
        """
        return self.messages_max - mailbox.limited_messages, self.bytes_max - mailbox.size_bytes

    def is_open(self, mailbox: Mailbox, size: int) -> bool:
        """Return whether only `left` limits the next messages, which have `size` bytes in total."""
        return mailbox.accepts_bursts and self.has_storage(mailbox, size)

    def has_storage(self, mailbox: Mailbox, size: int) -> bool:
        """Return whether the store and the account of the mailbox can take `size` more bytes."""
        backend, account = mailbox.backend, mailbox.definition.account
        if not backend.is_writable or account in self._full_accounts:
            return False
        return backend.in_memory is None or backend.has_capacity(account, size)

    def limits_for_c(self) -> tuple[int, int]:
        """Return the limits on messages and bytes from which `stage_part` computes `left` itself.

        This saves a call into Python for each message. `stage_part` takes only writable stores on a
        disk. It knows no accounts, so it gets no capacity at all while any account is full.
        """
        return (0, 0) if self._full_accounts else (self.messages_max, self.bytes_max)

    def of_mailbox(self, mailbox: Mailbox) -> Fill:
        """Return how much of its own byte limit the mailbox uses."""
        return Fill(mailbox.size_bytes, self.bytes_max)

    def of_quota(self, mailbox: Mailbox) -> Fill | None:
        """Return the use of the account's quota, if it has one, with the mailbox's staged bytes."""
        fill = self._accounts.quotas.fill_of(mailbox.definition.account)
        if fill is None:
            return None
        staged_bytes = mailbox.size_bytes - mailbox.counted_bytes
        return fill._replace(used_bytes=fill.used_bytes + staged_bytes)

    def fullest(self, mailbox: Mailbox, fraction: float) -> Fill:
        """Return `of_mailbox` or `of_quota`: the one with more bytes above `fraction` of it."""
        own, quota = self.of_mailbox(mailbox), self.of_quota(mailbox)
        return quota if quota is not None and quota.above(fraction) > own.above(fraction) else own

    # --- The overdraft ----------------------------------------------------------------------------

    def fits_overdraft(self, mailbox: Mailbox, size: int, share: float = 1) -> bool:
        """Return whether accepted work fits the limits plus this `share` of the overdraft."""
        if self.fits(mailbox, size):
            return True
        messages_over = mailbox.limited_messages - self.messages_max
        if messages_over >= max(self.messages_max * OVERDRAFT_FRACTION, SUBTASKS_MAX):
            return False
        if not _is_within_overdraft(self.of_mailbox(mailbox), size, share):
            return False
        return self.has_storage_overdraft(mailbox.backend, mailbox.definition.account, size, share)

    def has_storage_overdraft(
        self, backend: StorageBackend, account: str, size: int, share: float = 1
    ) -> bool:
        """Like `has_storage`, for accepted work. A store in memory has no overdraft."""
        quota = self._accounts.quotas.fill_of(account)
        if quota is None:
            # An account without a quota is limited by its share, and all bytes above it count.
            quota = Fill(self._accounts.above_share.get(account, 0), 0)
        if not (_is_within_overdraft(quota, size, share) and backend.has_capacity(account, size)):
            return False
        if backend.is_writable:
            return True

        # The disk is full, so the overdraft comes out of its reserve, also on the replicas.
        fraction = 1 - FOLLOWER_RESERVE_FRACTION * share
        has_reserve = backend.store.stat().reserve_bytes > 0
        return (
            has_reserve
            and self.is_above_floor(backend, size, fraction)
            and backend.commit.have_replicas_reserve()
        )

    def is_above_floor(self, backend: StorageBackend, size: int, fraction: float) -> bool:
        """Return whether all disks keep `fraction` of their reserve after `size` bytes."""
        if backend.is_writable:
            return True
        return self._disk.is_above_floor(backend.store.stat(), backend.commit, size, fraction)


def _is_within_overdraft(fill: Fill, size: int, share: float) -> bool:
    overdraft_bytes = max(fill.limit_bytes * OVERDRAFT_FRACTION, OVERDRAFT_BYTES_MIN)
    return fill.above(1) + size <= share * overdraft_bytes
