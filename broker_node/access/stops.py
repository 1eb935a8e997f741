"""What acts later for a user has the present rights of this user.

Without them it stops, says why, and waits for their return.

    WEBHOOK = Activity("webhook")

    needs = [Need("manage", mailbox.address)]
    if stops.permits(WEBHOOK, mailbox.address, "", author, needs, resume): ...

A stop is in the log, in the description of its mailbox, and in the monitoring. It is only in
memory: after a restart, the next attempt finds it again. tests/access/test_later.py needs a
situation for each `Activity` (docs/design/access.md#revocation).

A stopped activity is checked again only when the access document changes, a `never` line expires,
or a user logs in with other groups.
"""

import logging
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import Final, NamedTuple

from broker_node.access.control import AccessControl, Need
from broker_node.access.rules.principal import Author
from broker_node.base.timers import RUN_MAX, Timer, TimerHeap
from mq9.common.base.clock import Clock
from mq9.common.config.bounds import internal_bound
from mq9.protocol.address import HIDDEN

log = logging.getLogger("mq9.access")

SHOWN_MAX: Final = 100  # in one reply
# each can resume its activity
_CHECKS_PER_SLICE: Final = internal_bound("access.stops.checks_per_slice", 20)
_LOG_PAUSE_S: Final = 1.0  # one change of the grants can stop thousands of consumers
# the log contains no address
_MAILBOX: Final = re.compile(r"( may not (?:send|receive|manage) )(?!\$js\.)\S+")


class Activity(NamedTuple):
    """A kind of thing that acts after the request that has set it up."""

    name: str


@dataclass(slots=True, eq=False)
class Stop:
    """One thing that lacks a right."""

    activity: Activity
    address: bytes  # of the mailbox to which it belongs
    name: str  # among those of its activity and its mailbox. It contains no secret
    author: Author
    needs: Sequence[Need]
    resume: Callable[[], object] | None
    reason: str

    def describe(self) -> dict[str, str]:
        """For the owner and the operator."""
        return {
            "kind": self.activity.name,
            "name": self.name,
            "user": self.author.name,
            "reason": self.reason,
        }

    def describe_in_public(self) -> dict[str, str]:
        """Describe the stop without names of users, mailboxes and subjects.

        The result is for the monitoring, which needs no login.
        """
        operation = self.reason.partition(" may not ")[2].partition(" ")[0]
        return {
            "kind": self.activity.name,
            "reason": f"its user may not {operation}" if operation else "its user was removed",
        }


class StoppedActivities:
    """The activities of one partition that have stopped because their author lacks a right."""

    def __init__(self, access: AccessControl, clock: Clock, timers: TimerHeap) -> None:
        self._access, self._clock, self._timers = access, clock, timers
        self._stops: dict[bytes, dict[tuple[Activity, str], Stop]] = {}  # by address
        self._unchecked: list[Stop] = []
        self._timer: Timer | None = None
        self._due_s = inf  # of the next check of all
        self._logged_s: dict[Activity, float] = {}

    def __iter__(self) -> Iterator[Stop]:
        return (stop for stops in self._stops.values() for stop in stops.values())

    def __len__(self) -> int:
        return sum(map(len, self._stops.values()))

    def permits(
        self,
        activity: Activity,
        address: bytes,
        name: str,
        author: Author | None,
        needs: Sequence[Need],
        resume: Callable[[], object] | None = None,
    ) -> bool:
        """Return whether an activity may act now.

        If not, `resume` is called once when it may, unless a later call replaces or ends the stop.
        """
        if author is None or (refusal := self._access.refusal(author, needs)) is None:
            if self._stops:
                self.forget(activity, address, name)
            return True
        stops, now_s = self._stops.setdefault(address, {}), self._clock.monotonic_s()
        if (activity, name) not in stops and now_s >= self._logged_s.get(
            activity, -inf
        ) + _LOG_PAUSE_S:
            self._logged_s[activity] = now_s
            reason = _MAILBOX.sub(rf"\1{HIDDEN}", refusal.reason)
            log.warning(
                "%s has stopped: %r", f"{activity.name} {name!r}" if name else activity.name, reason
            )
        stops[activity, name] = Stop(
            activity,
            address,
            name,
            author=author,
            needs=needs,
            resume=resume,
            reason=refusal.reason,
        )
        self._access.watchers.add(self._check_soon)
        self._check_at(refusal.until_ms)
        return False

    def reason(self, activity: Activity, address: bytes, name: str) -> str:
        """Return why an activity has stopped; empty if it has not."""
        stop = self._stops.get(address, {}).get((activity, name))
        return "" if stop is None else stop.reason

    def describe(self, address: bytes) -> list[dict[str, str]]:
        """The first stops of one mailbox."""
        return [
            stop.describe() for stop in islice(self._stops.get(address, {}).values(), SHOWN_MAX)
        ]

    def forget(self, activity: Activity, address: bytes, name: str) -> None:
        """Forget the stop of an activity that was removed or replaced.

        This is not needed when its mailbox is removed, or its partition closes.
        """
        stops = self._stops.get(address)
        if stops is not None and stops.pop((activity, name), None) is not None and not stops:
            self.forget_mailbox(address)

    def forget_mailbox(self, address: bytes) -> None:
        if self._stops.pop(address, None) is not None and not self._stops:
            self.close()

    def close(self) -> None:
        """Forget all stops."""
        self._stops.clear()
        self._unchecked.clear()
        self._access.watchers.discard(self._check_soon)
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._due_s = None, inf

    def _check_soon(self) -> None:
        self._check_at(0)

    def _check_at(self, real_ms: float) -> None:
        due_s = self._clock.monotonic_s() + max(real_ms + 1 - self._clock.real_ms(), 0) / 1000
        if due_s < self._due_s:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._due_s = self._timers.at(due_s, self._check_all), due_s

    def _check_all(self) -> None:
        self._timer, self._due_s = None, inf
        self._unchecked = list(self)
        self._timers.at(self._clock.monotonic_s(), self._check_next)

    def _check_next(self) -> int:
        if not self._unchecked:
            return 0
        self._timers.at(self._clock.monotonic_s(), self._check_next)
        listed = self._unchecked.pop()
        if (
            stop := self._stops.get(listed.address, {}).get((listed.activity, listed.name))
        ) is not None:
            is_permitted = self.permits(
                stop.activity, stop.address, stop.name, stop.author, stop.needs, stop.resume
            )
            if is_permitted and stop.resume is not None:
                stop.resume()
        return RUN_MAX // _CHECKS_PER_SLICE
