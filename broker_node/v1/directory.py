"""The directory of public mailboxes.

It sends all of them, and later changes, to the subscribers of `$mq9.AI.PUBLIC.LIST`.

The directory is not a mailbox: nothing is stored, and it never expires. A subscriber gets a
`created` event for each mailbox of the list, page by page, and later `created` and `expired`
events.

In a cluster, events from other brokers can be lost when a link or a leader fails. `resync` then
starts a new generation: each subscriber's list is read once more. The directory compares it with
what it has announced to the subscriber, sends `created` for unknown mailboxes, and at the end
`expired` for mailboxes that the list no longer contains. The memory for this is limited
(PUBLIC_ANNOUNCED_MAX): without it, a subscriber gets `reset` and all mailboxes again.

A client that reconnects subscribes again, and the broker cannot tell it from a new one. It may have
missed `expired` events, so each list begins with `reset`: forget all mailboxes. Only a server that
has never removed a public mailbox leaves this event out.
"""

import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from broker_node.base.change_log import Change, ChangeLog
from broker_node.base.holdings import holds
from broker_node.base.subjects import PUBLIC_LIST
from broker_node.mailbox.listing import Listed, Page
from mq9.common.config.limits import PUBLIC_ANNOUNCED_MAX
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.pubsub.client import Client
    from broker_node.pubsub.sublist import Subscription

PAGE: Final = 256  # mailboxes that a subscriber gets before others run
# the `reset` event has the fields of the others, because clients read them without a check
_NO_MAILBOX: Final = {"mail_address": "", "desc": "", "ttl": 0}


class _Announced(NamedTuple):
    """A mailbox that was announced to a subscriber."""

    desc: str
    ttl: int
    generation: int  # the last generation whose list contained the mailbox
    # it expired while the list was read: a later page may still contain it
    is_expired: bool = False


@dataclass(slots=True, eq=False)
class DirectorySubscriber:
    """One subscription to the directory."""

    client: Client
    sub: Subscription
    # by address; None: there is no memory for it, or no event can be lost
    announced: dict[str, _Announced] | None
    after: bytes = b""  # where the next page begins
    is_complete: bool = False  # the whole list of this generation was read
    is_stale: bool = False  # events may have been lost since this generation began
    is_page_requested: bool = False
    is_sending: bool = False  # `_send_pages` is running
    generation: int = 1
    # announced mailboxes that the complete list did not contain
    unlisted: list[str] = field(default_factory=list)

    @property
    def is_idle(self) -> bool:
        return self.is_complete and not self.unlisted

    def send_event(self, mailbox: dict[str, Any], event: str) -> None:
        body = {
            "event": event,
            "mail_id": mailbox["mail_address"],
            "desc": mailbox["desc"],
            "ttl": mailbox["ttl"],
        }
        self.client.receive(self.sub, PUBLIC_LIST, b"", b"", msgspec.json.encode(body))


@holds(for_clients="subscribers remembered")
class PublicDirectory:
    """The subscribers of the public directory on one broker."""

    def __init__(
        self,
        list_public: Callable[[Page, Listed], None],
        *,
        may_miss_events: bool,
        is_new: bool = False,
    ) -> None:
        """Create the directory.

        Without `may_miss_events`, the directory need not remember what it has announced.

        `is_new`: no mailbox has existed before.
        """
        self.changes = ChangeLog()  # for MAILBOX.WATCH
        self._may_have_removed = not is_new
        self.list_public = list_public
        self.may_miss_events = may_miss_events
        self.subscribers: dict[Subscription, DirectorySubscriber] = {}
        self.remembered = 0  # entries in `announced` of all subscribers
        self.remembered_max = PUBLIC_ANNOUNCED_MAX

    def subscribe(self, client: Client, sub: Subscription) -> None:
        """Start to send the list to a new subscriber."""
        self.subscribers[sub] = subscriber = DirectorySubscriber(
            client, sub, {} if self.may_miss_events else None
        )
        if self._may_have_removed:
            subscriber.send_event(_NO_MAILBOX, "reset")
        self._send_pages(subscriber)

    def unsubscribe(self, sub: Subscription) -> None:
        """Forget a subscriber whose client has unsubscribed."""
        subscriber = self.subscribers.pop(sub, None)
        if subscriber is not None:
            self._forget(subscriber)

    def client_writable(self, client: Client) -> None:
        """The socket of a client has accepted queued bytes: continue with the list."""
        for subscriber in list(self.subscribers.values()):
            if subscriber.client is client:
                self._send_pages(subscriber)

    def on_change(self, mailbox: dict[str, Any], event: str) -> None:
        """A public mailbox was `created` or has `expired`. `mailbox` has the fields of a page."""
        is_created = event == "created"
        self.changes.add(Change(mailbox["mail_address"], mailbox if is_created else None))
        self._may_have_removed = self._may_have_removed or not is_created
        for subscriber in list(self.subscribers.values()):
            if subscriber.announced is None:
                subscriber.send_event(mailbox, event)
            elif is_created:
                self._on_listed(subscriber, mailbox)
            else:
                self._on_expired(subscriber, mailbox)

    def resync(self) -> None:
        """Read the list again for all subscribers, from the next tick on.

        Call this if events may have been lost.
        """
        self.changes.restart()
        for subscriber in self.subscribers.values():
            subscriber.is_stale = True

    def tick(self) -> None:
        """Retry failed page requests, and start new generations.

        The broker calls it a few times a second.
        """
        for subscriber in list(self.subscribers.values()):
            if subscriber.is_stale and subscriber.is_idle:
                subscriber.is_stale = subscriber.is_complete = False
                subscriber.generation += 1
                if subscriber.announced is None:
                    subscriber.send_event(_NO_MAILBOX, "reset")
            self._send_pages(subscriber)

    def _send_pages(self, subscriber: DirectorySubscriber) -> None:
        """Send pages until the list ends or the socket is full."""
        if subscriber.is_sending:
            return
        subscriber.is_sending = True
        while (
            not (subscriber.is_idle or subscriber.is_page_requested)
            and subscriber.client.is_ready()
            and subscriber.sub in self.subscribers
        ):
            if subscriber.is_complete:
                self._expire_unlisted(subscriber)
                continue
            after = subscriber.after
            subscriber.is_page_requested = True
            self.list_public(
                Page(after, b"", PAGE, full=False, owner=subscriber.client.id),
                partial(self._on_page, subscriber),
            )
            if subscriber.after == after and not subscriber.is_complete:
                break  # the page arrives later, or the request has failed
        subscriber.is_sending = False

    def _on_page(
        self,
        subscriber: DirectorySubscriber,
        failure: Mq9Error | None,
        mailboxes: list[dict[str, Any]],
        next_page: bytes,
    ) -> None:
        subscriber.is_page_requested = False
        if failure is not None:
            return  # `tick` retries
        for mailbox in mailboxes:
            if subscriber.sub not in self.subscribers:
                return
            if subscriber.announced is None:
                subscriber.send_event(mailbox, "created")
            else:
                self._on_listed(subscriber, mailbox, is_event=False)
        subscriber.after = next_page
        subscriber.is_complete = not next_page
        if subscriber.is_complete and subscriber.announced is not None:
            subscriber.unlisted = [
                name
                for name, known in subscriber.announced.items()
                if known.is_expired or known.generation != subscriber.generation
            ]
        self._send_pages(subscriber)

    # --- Announced mailboxes ----------------------------------------------------------------------

    def _on_listed(
        self, subscriber: DirectorySubscriber, mailbox: dict[str, Any], *, is_event: bool = True
    ) -> None:
        """Announce a mailbox to a subscriber, unless the subscriber knows it.

        The mailbox was created (`is_event`), or a page contains it.
        """
        assert subscriber.announced is not None
        name, desc, ttl = mailbox["mail_address"], mailbox["desc"], mailbox["ttl"]
        known = subscriber.announced.get(name)
        if known is not None and known.is_expired:
            if not is_event:
                return  # the page is older than the `expired` event
        elif known is not None:
            if (known.desc, known.ttl) == (desc, ttl):
                subscriber.announced[name] = known._replace(generation=subscriber.generation)
                return
            # The known mailbox has expired, and another one was created with its address.
            subscriber.send_event(
                {"mail_address": name, "desc": known.desc, "ttl": known.ttl}, "expired"
            )
        subscriber.send_event(mailbox, "created")
        self._remember(subscriber, name, _Announced(sys.intern(desc), ttl, subscriber.generation))

    def _on_expired(self, subscriber: DirectorySubscriber, mailbox: dict[str, Any]) -> None:
        """Tell a subscriber that a mailbox has expired, if the mailbox was announced to it."""
        assert subscriber.announced is not None
        name = mailbox["mail_address"]
        known = subscriber.announced.get(name)
        if known is not None and not known.is_expired:
            subscriber.send_event(mailbox, "expired")
        if not subscriber.is_complete:
            self._remember(
                subscriber, name, _Announced("", 0, subscriber.generation, is_expired=True)
            )
        elif known is not None:
            self._drop(subscriber, name)

    def _expire_unlisted(self, subscriber: DirectorySubscriber) -> None:
        """Send `expired` for up to PAGE announced mailboxes that the complete list lacks."""
        names, subscriber.unlisted = subscriber.unlisted[:PAGE], subscriber.unlisted[PAGE:]
        for name in names:
            known = subscriber.announced.get(name) if subscriber.announced is not None else None
            if known is None or (
                known.generation == subscriber.generation and not known.is_expired
            ):
                continue  # an event arrived in the meantime
            self._drop(subscriber, name)
            if not known.is_expired:
                subscriber.send_event(
                    {"mail_address": name, "desc": known.desc, "ttl": known.ttl}, "expired"
                )

    def _remember(self, subscriber: DirectorySubscriber, name: str, announced: _Announced) -> None:
        assert subscriber.announced is not None
        if name not in subscriber.announced:
            if self.remembered >= self.remembered_max:
                self._forget(subscriber)
                return
            self.remembered += 1
        # Interned strings exist once for all subscribers, and are freed with the last of them.
        subscriber.announced[sys.intern(name)] = announced

    def _drop(self, subscriber: DirectorySubscriber, name: str) -> None:
        if subscriber.announced is not None and subscriber.announced.pop(name, None) is not None:
            self.remembered -= 1

    def _forget(self, subscriber: DirectorySubscriber) -> None:
        """Free the memory of a subscriber.

        From now on it gets every event, even if it knows the mailbox.
        """
        self.remembered -= len(subscriber.announced or ())
        subscriber.announced = None
        subscriber.unlisted = []
