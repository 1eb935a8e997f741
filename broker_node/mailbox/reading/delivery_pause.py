"""Holds back the readers of a paused mailbox. See docs/design/mailboxes.md#pausing-delivery.

Nothing is stored when the time of a pause is over. A timer runs only while readers are held back.
"""

from collections.abc import Callable
from typing import Final

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from mq9.common.base.clock import Clock

# The timer is short, because the end of the pause can change, and the clock can jump.
_WAIT_MS_MAX: Final = 1000


class DeliveryPauses:
    """Decides for one partition whether a reader must wait, and wakes it at the pause's end."""

    def __init__(self, mailboxes: Mailboxes, wake: Callable[[Mailbox], None]) -> None:
        self._mailboxes = mailboxes
        self._wake = wake

    def hold_back(self, mailbox: Mailbox) -> bool:
        """Return whether the mailbox is paused. If the pause has an end, plan the next attempt.

        Callers test `Definition.pause` first, which saves other mailboxes this call.
        """
        clock = self._mailboxes.clock
        pause = mailbox.definition.current_pause(clock)
        if pause is None:
            return False
        if pause.until_ms and not mailbox.waiters.has_pause_timer:
            mailbox.waiters.has_pause_timer = True
            wait_ms = min(pause.until_ms - clock.wall_ms(), _WAIT_MS_MAX)
            self._mailboxes.timers.at(clock.monotonic_s() + wait_ms / 1000, self._on_timer, mailbox)
        return True

    def _on_timer(self, mailbox: Mailbox) -> None:
        mailbox.waiters.has_pause_timer = False
        if not mailbox.is_removed:
            self._wake(mailbox)


def pause_notice(mailbox: Mailbox, clock: Clock) -> dict[str, bool]:
    """Return the field of a reply from which a running worker learns of a pause."""
    return {"delivery_paused": True} if mailbox.definition.current_pause(clock) else {}
