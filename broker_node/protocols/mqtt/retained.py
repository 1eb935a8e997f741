"""Delivers retained messages to the new filters of one client.

A stream stores them (broker_node/protocols/jetstream/api/retained.py). Each portion of new filters
becomes a `_Search`, which reads this stream page after page, as fast as the client takes the
messages. Several searches alternate, with one page each.

A page can arrive after a newer live message of one of its subjects. Then the older message is left
out: otherwise the client would keep a state that is outdated.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from broker_node.core import Port, Sublist, Subscription, ignore_result
from broker_node.protocols.jetstream.api.retained import Page, Read, read_page
from broker_node.protocols.mqtt.pacing import MqttSteps, longer, portions
from broker_node.protocols.mqtt.wire.packets import Filter
from broker_node.protocols.mqtt.wire.topics import to_subjects
from mq9.common.config.limits import MQTT_RETAINED_RETRY_S, SCANS_S
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish as Message

if TYPE_CHECKING:
    from broker_node.core import Broker

# If so many subjects change before a page is delivered, the page is read again.
_NEWER_MAX: Final = 10_000


@dataclass(slots=True, eq=False)
class _Search:
    """One pass through the retained messages, for a portion of the filters."""

    filters: list[Filter]
    position: bytes = b""  # of its next page


class RetainedReader:
    """Reads the retained messages for the new filters of one client.

    One page is requested or delivered at a time. A pattern is in `_new` until its search begins,
    and then in `_due` until the last page.
    """

    __slots__ = (
        "_broker",
        "_client",
        "_deliver",
        "_due",
        "_found",
        "_has_capacity",
        "_is_busy",
        "_new",
        "_newer",
        "_pause_s",
        "_searches",
    )

    def __init__(
        self,
        broker: Broker,
        client: Port,
        has_capacity: Callable[[], bool],
        deliver: Callable[[Filter, Message], None],
    ) -> None:
        self._broker = broker
        self._client = client
        self._has_capacity = has_capacity
        self._deliver = deliver
        self._new: dict[str, Filter] = {}  # by pattern
        self._due: dict[str, _Search] = {}  # by pattern
        self._searches: list[_Search] = []  # in round-robin order
        # delivers a page in small steps, filter after filter
        self._found: Iterator[None] | None = None
        self._is_busy = False  # a request, a step or a pause will end with `_continue`
        # The subjects that have changed since the request for the page. None: there is no page.
        self._newer: set[bytes] | None = None
        self._pause_s = 0.0

    def add(self, wanted: Filter) -> None:
        """Begin with the first message, also if messages for this pattern are still due."""
        self.remove(wanted.pattern)
        self._new[wanted.pattern] = wanted

    def remove(self, pattern: str) -> None:
        self._new.pop(pattern, None)
        if (search := self._due.pop(pattern, None)) is not None:
            search.filters = [each for each in search.filters if each.pattern != pattern]
            if not search.filters:
                self._searches.remove(search)

    def close(self) -> None:
        self._new = {}
        self._due = {}
        self._searches = []
        self._found = None
        # The callbacks form a reference cycle with the subscriptions of the client.
        self._has_capacity, self._deliver = lambda: False, ignore_result

    def on_live(self, subject: bytes) -> None:
        """Note a live message that is also retained, so that no older one follows it."""
        if self._newer is not None and len(self._newer) < _NEWER_MAX:
            self._newer.add(subject)

    def proceed(self) -> None:
        """Continue, if the client has capacity."""
        has_work = self._new or self._searches or self._found
        if has_work and not self._is_busy and self._has_capacity():
            self._is_busy = True
            self._step()

    def _step(self) -> None:
        """Continue to deliver the present page, or request the next one. New filters go first."""
        if self._found is not None:
            self._deliver_found(self._found)
            return
        filters = next(portions(self._new.values(), lambda wanted: wanted.pattern), None)
        if filters:
            search = _Search(filters)
            self._searches.insert(0, search)
            for wanted in filters:
                del self._new[wanted.pattern]
                self._due[wanted.pattern] = search
        search = self._searches[0]
        self._newer = set()
        subs = {
            Subscription(self._client, each, b"", b""): wanted
            for wanted in search.filters
            for each in to_subjects(wanted.pattern)
        }
        read_page(
            self._client,
            Read([sub.subject for sub in subs], search.position),
            partial(self._on_page, search, subs),
        )

    def _on_page(
        self, search: _Search, subs: dict[Subscription, Filter], page: Page | Mq9Error
    ) -> None:
        if isinstance(page, Mq9Error):
            self._pause()
        else:
            self._found = self._deliveries(search, subs, page)
            self._deliver_found(self._found)

    def _deliver_found(self, found: Iterator[None]) -> None:
        """Deliver messages of the page until the slice is over, or the client has no capacity."""
        if len(self._newer or ()) >= _NEWER_MAX:
            self._pause()
            return
        now_s = self._broker.clock.monotonic_s
        end_s = now_s() + SCANS_S
        for _ in found:
            if now_s() >= end_s or not self._has_capacity():
                break
        else:
            self._found = None
            self._newer = None
            self._pause_s = 0.0
        self._broker.parts[MqttSteps].run_later(self._client.account.name, self._continue)

    def _deliveries(
        self, search: _Search, subs: dict[Subscription, Filter], page: Page
    ) -> Iterator[None]:
        """Sort the messages of a page by filter, and deliver them. Yield after each message."""
        tree = Sublist(is_private=True)
        if page.messages:
            for sub in subs:
                tree.add(sub)
        found: dict[str, list[Message]] = {wanted.pattern: [] for wanted in subs.values()}
        for subject, header, payload in page.messages:
            message = Message(subject, b"", header, payload)
            for sub in tree.select(subject, bool).plain:
                found[subs[sub].pattern].append(message)
            yield
        for wanted in search.filters:
            for message in found[wanted.pattern]:
                is_still_wanted = self._due.get(wanted.pattern) is search
                is_outdated = self._newer is not None and message.subject in self._newer
                if is_still_wanted and not is_outdated:
                    self._deliver(wanted, message)
                yield
        self._advance(search, page.position)

    def _advance(self, search: _Search, position: bytes | None) -> None:
        """Queue a search for its next page behind the other searches, or end it after the last."""
        if search not in self._searches:
            return
        self._searches.remove(search)
        if position is None:
            for wanted in search.filters:
                del self._due[wanted.pattern]
        else:
            search.position = position
            self._searches.append(search)

    def _pause(self) -> None:
        """Drop the present page, and request it again later."""
        self._found = None
        self._newer = None
        self._pause_s = longer(self._pause_s, MQTT_RETAINED_RETRY_S)
        self._broker.hooks.call_later(self._pause_s, self._continue)

    def _continue(self) -> None:
        self._is_busy = False
        self.proceed()
