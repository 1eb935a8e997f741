"""The one answer to "may this message be stored here?", for each way of a SEND.

    way                       messages                                      asks
    `MessageWriter.send`      one, with any options                         `fits`, in `check_room`
    `Sends.open_task`         one that only opens a task                    the same
    `MessageWriter.send_burst`  many to one mailbox                           `is_open` and `left`, once for all
    `MixedSends`              many to several mailboxes                     `fits`
    `stage_part` in C         the same, for the usual ones                  `Mailbox.accepts_bursts`, and `limits_for_c`

The answer is "yes" or "not without a decision". Only `MessageWriter.check_room` makes this decision: it asks the rules of an
extension, removes old messages, or raises the error. So each other way stops at the first message without a "yes".
"""

from __future__ import annotations

from broker_node.mailbox.host import PartitionHost
from broker_node.mailbox.model import Mailbox


class Room:
    """The limits of mailboxes, accounts and stores. It changes nothing."""

    def __init__(self, host: PartitionHost) -> None:
        self.messages_max = host.settings.max_mailbox_messages
        self.bytes_max = host.settings.max_mailbox_bytes
        self._full_accounts = host.accounts.full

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
