"""The calls of the webhooks of all partitions.

Few run at the same time, and users are served round-robin. No IO: see sender.py.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from broker_node.core import LoopHooks, holds
from mq9.common.base.shares import Shares
from mq9.common.config.limits import WEBHOOK_CALLS_MAX, WEBHOOK_CALLS_PER_USER_MAX, WEBHOOKS_MAX
from mq9.common.net.networks import Networks

if TYPE_CHECKING:
    from mq9.common.net.http_post import Outcome

# In one iteration of the event loop, only so many calls begin. Each examines all groups of its
# mailbox again, and thousands may not be needed any more.
_BEGUN_PER_SLICE: Final = 4


class WebhookCall(NamedTuple):
    """One HTTP request."""

    url: str
    headers: dict[str, str]
    body: bytes
    done: Callable[[Outcome], None]


# Returns the request when it may begin, so that its signature is new. None: it is not needed any
# more.
MakeCall = Callable[[], WebhookCall | None]


class Sender(Protocol):
    """Makes HTTP requests."""

    def send(self, call: WebhookCall) -> None:
        """Begin the request. Its `done` is called later, on the event loop of the broker."""

    def close(self) -> None:
        """Give up all requests."""


@holds(for_requests="_running _waiting", for_partitions="webhooks")
class WebhookCalls:
    """What the webhooks of a broker share."""

    def __init__(self, allowed: Networks, sender: Sender, hooks: LoopHooks) -> None:
        self.allowed = allowed  # networks that calls may reach although they are not public
        self.sender = sender
        # The partitions maintain the next two (webhooks.py). The first counts the webhooks of each
        # account. The second has those whose mailboxes a timer examines regularly: the more there
        # are on this broker, the longer is the pause of each timer.
        self.webhooks = Shares(WEBHOOKS_MAX)
        self.observed: set[object] = set()
        self._running = Shares(WEBHOOK_CALLS_MAX)
        self._waiting: dict[str, deque[MakeCall]] = {}  # by account; in round-robin order
        self._hooks = hooks
        self._begun = 0  # in this iteration of the event loop

    def add(self, account: str, make: MakeCall) -> None:
        """Make a call when this account is next."""
        self._waiting.setdefault(account, deque()).append(make)
        self._begin_next()

    def _begin_next(self) -> None:
        """Begin waiting calls while there is capacity. Each moves its account to the end."""
        while self._running.used < WEBHOOK_CALLS_MAX and self._begun < _BEGUN_PER_SLICE:
            account = self._next_account()
            if account is None:
                return
            if not self._begun:
                self._hooks.call_soon(self._on_next_iteration)
            self._begun += 1
            waiting = self._waiting.pop(account)
            make = waiting.popleft()
            if waiting:
                self._waiting[account] = waiting
            call = make()
            if call is not None:
                self._running.add(account)
                self.sender.send(call._replace(done=partial(self._on_ended, account, call.done)))

    def _next_account(self) -> str | None:
        """Return the first waiting account that may have a further call."""
        for account in self._waiting:
            if self._running.of(account) < WEBHOOK_CALLS_PER_USER_MAX:
                return account
        return None

    def _on_next_iteration(self) -> None:
        self._begun = 0
        self._begin_next()

    def _on_ended(self, account: str, done: Callable[[Outcome], None], outcome: Outcome) -> None:
        self._running.add(account, -1)
        done(outcome)
        self._begin_next()

    def close(self) -> None:
        """Drop all calls, because the broker stops.

        The next process finds the waiting work again.
        """
        self._waiting.clear()
        self.sender.close()
