"""Sends requests to the brokers that serve their slots, and passes the replies on.

    request --> is the slot served here? --yes--> run it
                    | no
                    v
                is there a link to its leader? --yes--> in flight --reply--> done
                    | no                                    |--NOT_LEADER--> pending
                    v                                       |--MOVED, or the link breaks
                pending                                             |--repeatable--> forward again
                    |--new leader, or FORWARD_RETRY_S--> try again  |--otherwise--> error: outcome unknown
                    |--FORWARD_WAIT_S--> error

A request can follow its slot from broker to broker. All attempts after the first one share one deadline.

A request in flight is one entry in a dictionary. The entry ends with the first reply, with the client of a
long poll, or with the link. The other broker replies to every request (remote_requests.py). The other replies of a stream follow
the first one directly, so the forwarder remembers only the latest request of each link for them. If no broker serves a slot, its
requests wait in their order. Only the first of them is sent as a probe; the others follow when it has been accepted.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import msgspec

from broker_node.base.dialect import Dialect
from broker_node.base.loop_hooks import Cancellable, LoopHooks
from broker_node.base.loops import SEND_REPLY
from broker_node.base.subjects import DONE_PREFIX
from broker_node.client import Client
from broker_node.cluster.routing.envelopes import (
    ALIVE,
    ANSWER,
    DONE,
    MOVED,
    NOT_LEADER,
    PROBE,
    ROW_BYTES,
    RUN_BYTES_MAX,
    SENT_AWAY,
    Forward,
    Reply,
)
from broker_node.cluster.routing.pending import PendingRequests
from broker_node.cluster.routing.placement import slot_of_mailbox
from broker_node.cluster.view import ClusterView, PeerLink
from broker_node.commands.feeds import FEED_FETCH
from broker_node.commands.forwardable import NO_SLOT, Forwardable, NullClient
from broker_node.commands.handlers.msg_send import MixedSendRun, SendRun
from broker_node.commands.request import Request
from broker_node.registry.clients import DISCONNECTED, Presence
from mq9.access.principal import NO_ACCOUNT
from mq9.clock import Clock
from mq9.errors import Mq9Error, error
from mq9.features import ENDED_FORWARDS, FORWARDED_RUNS, SILENT_WORKERS
from mq9.limits import FORWARD_RETRY_S, FORWARD_WAIT_S, FORWARDS_MAX
from mq9.nats.frames import Publish
from mq9.protocol.headers import plain_idempotency_id
from mq9.shares import Shares
from mq9.v1 import peer_pb2 as peer

INTERNAL_WAIT_S: Final = 1.0  # of the broker's own requests, if too few brokers run
_SAME_MIN: Final = 8  # so many consecutive SENDs to one mailbox cost less in one row than as a part of a run to many mailboxes
_WAIT_BYTES: Final = 1024  # more than a waiting request with the longest address
_NO_INBOX: Final = b"$mq9.IN.DONE"  # a reply subject whose replies no client gets


@dataclass(slots=True)
class _ClientForwards:
    """Where requests of one client are, or were."""

    account: str  # the one that its waiting requests count for
    presence: Presence
    links: set[PeerLink] = field(default_factory=set)
    long_polls: dict[int, PeerLink] = field(default_factory=dict)
    feeds: dict[int, PeerLink] = field(default_factory=dict)  # see `_is_of_feed`


@dataclass(frozen=True, slots=True)
class _SendsInFlight:
    """SENDs that were forwarded in one row."""

    sends: SendRun
    run: list[Publish]
    number: int  # of the first one

    def request(self, number: int) -> Forwardable:
        """One of them as a request of its own, because it was not stored."""
        [request] = self.sends.requests([self.run[number - self.number]])
        return request


class _PlainSend(msgspec.Struct):
    """A SEND of a run to many mailboxes. It becomes a request only if something else than its reply must happen."""

    sends: MixedSendRun
    message: Publish


_InFlight = Forwardable | _PlainSend | _SendsInFlight
_PlainReplies = dict[Client, tuple[list[Publish], list[bytes]]]  # SENDs, and the payloads of their replies


def _as_request(number: int, found: _InFlight) -> Forwardable:
    if isinstance(found, _PlainSend):
        return next(found.sends.requests([found.message]))
    return found.request(number) if isinstance(found, _SendsInFlight) else found


def _size_of(run: list[Publish]) -> int:
    return sum([len(each.subject) + len(each.reply) + len(each.header) + len(each.payload) for each in run])


def _counted_bytes(request: Forwardable) -> int:
    """Ordinary waiting requests count only as places. Otherwise many callers would stop the senders of this broker."""
    return max(0, request.size - _WAIT_BYTES) if request.is_long_poll else request.size


def _is_of_feed(request: Forwardable) -> bool:
    """An idle MQTT client has such a request in flight for months. It has few of them, so they count for no limit here."""
    return request.subject.startswith(FEED_FETCH)


def _is_abandoned(request: Forwardable) -> bool:
    return request.needs_client and not request.client.presence.is_connected


def _send_notice(link: PeerLink, client_id: int, subject: bytes) -> None:
    link.send_row("forwards", Forward(0, NO_SLOT, 0, client_id, 0, subject, b"", b"", b"", ""), ROW_BYTES + len(subject))


def _respond(request: Forwardable, reply: Reply) -> None:
    if reply.messages:
        assert isinstance(request, Request), "only clients fetch messages"
        request.respond_messages(reply.messages, reply.fence)
    else:
        request.respond(reply.payload, reply.header)


class Forwarder:
    """The requests of this broker and its clients that other brokers process."""

    def __init__(self, view: ClusterView, clock: Clock, hooks: LoopHooks, run: Callable[[Forwardable], bool]) -> None:
        """`run` runs a request on this broker, and returns False if its slot is not served here."""
        self.forwarded = 0  # since start
        self.in_flight = 0
        self.long_polls = Shares(FORWARDS_MAX)  # those in flight that can wait for messages
        self.pending = PendingRequests()
        self._view = view
        self._run = run
        self._clock = clock
        self._hooks = hooks
        self._bytes = 0  # of the requests in flight
        self._numbers = itertools.count(1)
        self._requests: defaultdict[PeerLink, dict[int, _InFlight]] = defaultdict(dict)
        self._answered: dict[PeerLink, tuple[int, Forwardable]] = {}  # the request with the latest reply, and its number
        self._clients: dict[int, _ClientForwards] = {}
        self._probes: dict[int, int] = {}  # slot -> the request that tests whether its leader serves it
        self._timer: Cancellable | None = None
        self._is_closed = False

    @property
    def bytes(self) -> int:
        """Size of the requests that are in flight or pending."""
        return self._bytes + self.pending.bytes

    # --- Sending --------------------------------------------------------------------------------------------------

    def forward(self, request: Forwardable) -> None:
        """Send a request to the broker that serves its slot, or let it wait for one."""
        if self._is_closed:
            request.reply_error(error("UNAVAILABLE", reason="the broker is stopping"))
        elif request.slot in self.pending:
            self._wait(request)  # the order of the requests stays
        else:
            try:
                if not self._run(request) and not self._send(request):
                    self._wait(request)
            except Mq9Error as failure:
                request.reply_error(failure)

    def forward_again(self, request: Forwardable) -> None:
        """The slot has left the broker that processed the request. The request must be repeatable."""
        if _is_abandoned(request):
            return
        presence = request.client.presence
        if presence is not DISCONNECTED and not presence.is_connected:  # its connection has closed
            if request.is_long_poll:
                return
            request.client = NullClient()  # the next leader would remember the client for ever
        if presence.is_silent and request.is_long_poll:  # the next leader does not know that
            presence.when_alive(request, partial(self.forward_again, request))
            return
        now_s = self._clock.monotonic_s()
        if request.is_long_poll:
            request.deadline_s = 0.0  # it has waited for messages, and not for a broker
        elif not request.deadline_s:
            request.deadline_s = now_s + FORWARD_WAIT_S
        elif now_s >= request.deadline_s:
            reason = "the mailbox moves from broker to broker; it is not known whether the request was processed, retry"
            request.reply_error(error("UNAVAILABLE", reason=reason))
            return
        self.forward(request)

    def send_to_node(self, node: str, request: Forwardable) -> None:
        """Send a request to one broker, whatever it leads."""
        link = self._view.link(node)
        if link is None or self._is_closed:
            request.reply_error(error("UNAVAILABLE", reason=f"there is no connection to broker {node}"))
            return
        try:
            self._send_over(link, request)
        except Mq9Error as failure:
            request.reply_error(failure)

    def _link_to_leader(self, slot: int) -> PeerLink | None:
        leader = self._view.leader(slot)
        link = self._view.link(leader) if leader and leader != self._view.node else None
        return None if link is None or link.is_congested else link

    def _send(self, request: Forwardable) -> int:
        """Send to the leader of the slot. Returns the number of the request, or 0 if there is no leader."""
        link = self._link_to_leader(request.slot)
        return self._send_over(link, request) if link is not None else 0

    def forward_mixed(self, sends: MixedSendRun, run: list[Publish], served: Container[int]) -> tuple[int, list[Publish], int]:
        """Send the first SENDs of a run to the leaders of their slots, except those for the `served` slots. The next one needs
        the gate, or must wait, or begins a run to one mailbox.

        Returns how many messages are before that one, those of them that stay here, and one of their slots.
        """
        client, view, command = sends.client, self._view, sends.route.command
        find, slots, leaders = sends.broker.known_routes(client).get, view.slots, view.leaders()
        room = 0 if self._is_closed else FORWARDS_MAX - self.in_flight
        actor, dialect = client.actor if sends.broker.audit is not None else None, int(client.dialect)
        row_bytes = 4 * len(client.name) + ROW_BYTES
        links: dict[str | None, PeerLink] = {}  # by leader
        here: list[Publish] = []
        slot_here, count, sent_bytes = NO_SLOT, 0, 0
        for message, later in itertools.zip_longest(run, run[_SAME_MIN - 1 :]):
            subject, header = message.subject, message.header
            route = find(subject)
            if route is None or route.command is not command or (later is not None and later.subject is subject):
                break
            slot = slot_of_mailbox(route.argument, slots)
            if slot in served:
                here.append(message)
                slot_here = slot
                count += 1
                continue
            link = links.get(leaders.get(slot)) or self._link_to_leader(slot)
            size = len(subject) + len(message.reply) + len(header) + len(message.payload)
            if link is None or count >= room or size > RUN_BYTES_MAX or (self.pending.bytes and slot in self.pending):
                break
            if header and plain_idempotency_id(header) is None:
                break
            links[link.node] = link
            number = next(self._numbers)
            row = Forward(
                number, slot, view.epoch(slot), client.id, dialect, subject, message.reply, header, message.payload, client.name,
                route.owner_hash is None, NO_ACCOUNT, actor, (), sends.author,
            )  # fmt: skip
            link.send_row("forwards", row, size + row_bytes)
            self._requests[link][number] = _PlainSend(sends, message)
            sent_bytes += size
            count += 1
        if links:
            self._on_sent(links.values(), client, count - len(here), sent_bytes)
        return count, here, slot_here

    def forward_sends(self, sends: SendRun, run: list[Publish]) -> int:
        """Send consecutive SENDs to one mailbox in one row. Returns how many: all, or 0 if they need `forward`."""
        slot, client, count = sends.slot, sends.client, len(run)
        size = _size_of(run)
        if self._is_closed or slot in self.pending or self.in_flight + count > FORWARDS_MAX or size > RUN_BYTES_MAX:
            return 0
        link = self._link_to_leader(slot)
        if link is None or self._view.feature_level < FORWARDED_RUNS:
            return 0
        number = next(self._numbers)
        self._numbers = itertools.count(number + count)
        first, route = run[0], sends.route
        row = Forward(
            request=number,
            slot=slot,
            epoch=self._view.epoch(slot),
            client=client.id,
            dialect=client.dialect,
            subject=first.subject,
            reply=first.reply,
            header=first.header,
            payload=first.payload,
            client_name=client.name,
            is_permitted=route.owner_hash is None,
            actor=client.actor if sends.broker.audit is not None else None,
            following=tuple([(each.reply, each.header, each.payload) for each in run[1:]]),
            author=sends.author,
        )
        link.send_row("forwards", row, size + 4 * len(client.name) + ROW_BYTES * count)
        self._requests[link].update(dict.fromkeys(range(number, number + count), _SendsInFlight(sends, run, number)))
        self._on_sent((link,), client, count, size)
        return count

    def _on_sent(self, links: Iterable[PeerLink], client: Client, count: int, size: int) -> None:
        """Count requests that are in flight, and remember that the other brokers know their client."""
        self.forwarded += count
        self.in_flight += count
        self._bytes += size
        if client.id:
            forwards = self._clients.get(client.id)
            if forwards is None:
                forwards = self._clients[client.id] = _ClientForwards(client.account.name, client.presence)
            forwards.links.update(links)

    def _send_over(self, link: PeerLink, request: Forwardable) -> int:
        is_of_feed = _is_of_feed(request)
        is_waiting = request.is_long_poll and request.client.id and not is_of_feed
        if self.in_flight >= FORWARDS_MAX or (is_waiting and not self.long_polls.has_room(request.client.account.name)):
            raise error("LIMIT_EXCEEDED", reason=f"{FORWARDS_MAX} requests on their way to other brokers")
        number = next(self._numbers)
        client, slot, size = request.client, request.slot, request.size
        reply_to = request.reply_to
        if not reply_to and self._view.feature_level < ENDED_FORWARDS and request.subject.startswith(DONE_PREFIX):
            reply_to = _NO_INBOX  # otherwise a leader of the previous release would never end the request
        row = Forward(
            request=number,
            slot=slot,
            epoch=self._view.epoch(slot) if slot != NO_SLOT else 0,
            client=client.id,
            dialect=client.dialect,
            subject=request.subject,
            reply=reply_to,
            header=request.header,
            payload=request.payload,
            client_name=client.name,
            is_permitted=request.owner_hash is None,
            account=request.account,
            actor=request.actor,
            author=request.author,
        )
        link.send_row("forwards", row, size + 4 * len(client.name) + ROW_BYTES)
        self._requests[link][number] = request
        self._on_sent((link,), client, int(not is_of_feed), 0 if is_of_feed else _counted_bytes(request))
        if is_of_feed and client.id:
            self._clients[client.id].feeds[number] = link
        elif is_waiting:
            forwards = self._clients[client.id]
            forwards.long_polls[number] = link
            self.long_polls.add(forwards.account)
        return number

    # --- Waiting --------------------------------------------------------------------------------------------------

    def _wait(self, request: Forwardable, *, first: bool = False) -> None:
        if _is_abandoned(request):
            return
        if not request.deadline_s:
            request.deadline_s = self._clock.monotonic_s() + FORWARD_WAIT_S
        if not self.pending.add(request, first=first):
            request.reply_error(error("UNAVAILABLE", reason="too many requests wait for the broker of this mailbox"))
        elif self._timer is None:
            self._timer = self._hooks.call_later(FORWARD_RETRY_S, self._tick)

    def _tick(self) -> None:
        self._timer = None
        self._reject_without_brokers()
        for request in self.pending.pop_overdue(self._clock.monotonic_s()):
            request.reply_error(error("UNAVAILABLE", reason="no broker serves this mailbox at the moment, retry"))
        accepted, self._probes = self._probes, {}  # a leader has accepted a probe that it did not return since the last tick
        for slot in self.pending.slots():
            self.retry_slot(slot, all_requests=slot in accepted)
        if (self.pending.slots() or self._probes) and self._timer is None:
            self._timer = self._hooks.call_later(FORWARD_RETRY_S, self._tick)

    def _reject_without_brokers(self) -> None:
        """Reply while the clients still listen. The broker repeats its own requests, so these wait a while."""
        causes = {slot: cause for slot in self.pending.slots() if (cause := self._view.shortage(slot))}
        if not causes:
            return
        latest_s = self._clock.monotonic_s() + FORWARD_WAIT_S - INTERNAL_WAIT_S
        for request in self.pending.pop_due(causes, lambda each: isinstance(each, Request) or each.deadline_s <= latest_s):
            request.reply_error(error("UNAVAILABLE", reason=causes[request.slot]))

    def retry_slot(self, slot: int, *, all_requests: bool = True) -> None:
        """Send the pending requests of a slot, or only the first as a probe."""
        while (request := self.pending.pop(slot)) is not None:
            try:
                if self._run(request):
                    continue
                number = self._send(request)
            except Mq9Error as failure:
                request.reply_error(failure)
                continue
            if not number:
                self.pending.add(request, first=True)
                return
            if not all_requests:
                self._probes[slot] = number
                return

    # --- Replies --------------------------------------------------------------------------------------------------

    def on_replies(self, link: PeerLink, replies: list[Reply], on_notice: Callable[[PeerLink, Reply], None]) -> None:
        """Pass each reply on to the client of its request, and to no other. Consecutive ones for `forward_mixed` go together."""
        plain: _PlainReplies = {}
        requests = self._requests.get(link, {})
        now_s = self._clock.monotonic_s()
        for reply in replies:
            found = requests.get(reply.request)
            if (
                type(found) is _PlainSend
                and reply.outcome in (ANSWER, DONE)
                and not (reply.dialect or reply.stored or self.pending.bytes)
            ):
                del requests[reply.request]
                sends = found.sends
                sends.broker.counters.send_seconds.add(now_s - sends.started_s)
                messages, payloads = plain.get(sends.client) or plain.setdefault(sends.client, ([], []))
                messages.append(found.message)
                payloads.append(reply.payload)
                continue
            if plain:
                self._send_plain_replies(plain)
            (self._on_reply if reply.request else on_notice)(link, reply)
            requests = self._requests.get(link, {})
        self._send_plain_replies(plain)

    def _send_plain_replies(self, plain: _PlainReplies) -> None:
        for client, (messages, payloads) in plain.items():
            self.in_flight -= len(messages)
            self._bytes -= _size_of(messages)
            if client.id in self._clients:
                client.reply_to_sends(messages, payloads)
        plain.clear()

    def _on_reply(self, link: PeerLink, reply: Reply) -> None:
        number = reply.request
        if reply.outcome == PROBE:
            self._on_probe(link, number)
            return
        if reply.stored:
            self._on_stored(link, reply)
            return
        found = self._pop(link, number)
        if found is None:
            answered = self._answered.get(link)
            if answered is not None and answered[0] == number:
                _respond(answered[1], reply)  # a later part of a stream
            return
        request = _as_request(number, found)
        self._on_returned(number, request)
        slot = request.slot
        is_probe = self._probes.get(slot) == number
        if is_probe:
            del self._probes[slot]
        if reply.outcome == NOT_LEADER and slot != NO_SLOT:
            self._wait(request, first=is_probe)
        elif reply.outcome in (MOVED, NOT_LEADER):
            self._on_outcome_unknown(request)
        else:
            if reply.dialect:
                request.client.dialect = Dialect(reply.dialect)
            if reply.outcome == ANSWER:
                self._answered[link] = number, request
                _respond(request, reply)
            elif isinstance(request, Request) and request.span is not None:
                request.span.on_reply(b"", reply.payload)
            if slot in self.pending:
                self.retry_slot(slot)

    def _on_probe(self, link: PeerLink, client_id: int) -> None:
        """The other broker gives this client no messages until it has shown a sign of life."""
        forwards = self._clients.get(client_id)
        if forwards is not None:
            forwards.presence.probe()
            forwards.presence.when_alive(link, partial(_send_notice, link, client_id, ALIVE))

    def _pop(self, link: PeerLink, number: int) -> _InFlight | None:
        return self._requests[link].pop(number, None) if link in self._requests else None

    def _pop_all(self, link: PeerLink) -> dict[int, Forwardable]:
        return {number: _as_request(number, each) for number, each in self._requests.pop(link, {}).items()}

    def _on_stored(self, link: PeerLink, reply: Reply) -> None:
        """The other broker has stored SENDs with consecutive numbers, and given them ascending ids."""
        requests, first_id = self._requests.get(link, {}), int(reply.payload) - reply.request
        number, end = reply.request, reply.request + reply.stored
        while number < end:
            found = requests.get(number)
            if not isinstance(found, _SendsInFlight):
                self._on_reply(link, Reply(number, payload=SEND_REPLY % (first_id + number)))
                number += 1
                continue
            stored = found.run[number - found.number : end - found.number]
            for each in range(number, number + len(stored)):
                del requests[each]
            self.in_flight -= len(stored)
            self._bytes -= _size_of(stored)
            if found.sends.client.id in self._clients:
                found.sends.reply(stored, first_id + number)
            if found.sends.slot in self.pending:
                self.retry_slot(found.sends.slot)
            number += len(stored)

    def _on_returned(self, number: int, request: Forwardable) -> None:
        """A request is not in flight any more."""
        if not _is_of_feed(request):
            self.in_flight -= 1
            self._bytes -= _counted_bytes(request)
        forwards = self._clients.get(request.client.id)
        if forwards is not None:
            forwards.feeds.pop(number, None)
            if forwards.long_polls.pop(number, None) is not None:
                self.long_polls.add(forwards.account, -1)
        elif request.client.id:
            request.client = NullClient()  # the connection has closed, so no broker may remember it from now on

    def _on_outcome_unknown(self, request: Forwardable) -> None:
        """The other broker may have processed the request."""
        if request.slot != NO_SLOT and request.is_repeatable:
            self.forward_again(request)
            return
        reason = "the connection to the other broker was lost"
        if request.slot != NO_SLOT:
            reason = f"{self._view.shortage(request.slot) or reason}; it is not known whether it processed the request"
        request.reply_error(error("UNAVAILABLE", reason=reason))

    # --- Changes --------------------------------------------------------------------------------------------------

    def on_link_up(self, link: PeerLink) -> None:
        """This broker opened a link."""
        for slot in self.pending.slots():
            if self._view.leader(slot) == link.node:
                self.retry_slot(slot)

    def on_link_down(self, link: PeerLink) -> None:
        """A link that this broker opened has closed: requests in flight on it get no reply."""
        requests = self._pop_all(link)
        self._answered.pop(link, None)
        for forwards in self._clients.values():
            forwards.links.discard(link)
        for number, request in requests.items():
            self._on_returned(number, request)
            if self._probes.get(request.slot) == number:
                del self._probes[request.slot]
        for request in requests.values():
            self._on_outcome_unknown(request)

    def end_waits(self, client_id: int) -> None:
        """Reject the long polls of a client. The other brokers end them at `on_client_closed`, which must follow."""
        requests = self.pending.pop_long_polls(client_id)
        forwards = self._clients.get(client_id)
        for number, link in list(forwards.long_polls.items()) if forwards is not None else ():
            if (found := self._pop(link, number)) is not None:
                requests.append(_as_request(number, found))
                self._on_returned(number, requests[-1])
        for request in requests:
            request.reply_error(error("UNAVAILABLE", reason="the broker is stopping"))

    def on_client_closed(self, client: Client) -> None:
        """A client disconnected: the brokers that know it release its leases."""
        if self.pending.slots():
            self.pending.on_client_closed(client.id)
        forwards = self._clients.pop(client.id, None)
        if forwards is None:
            return
        self.long_polls.add(forwards.account, -len(forwards.long_polls))
        for number, link in forwards.long_polls.items():
            found = self._pop(link, number)
            if found is not None:
                self.in_flight -= 1
                self._bytes -= _counted_bytes(_as_request(number, found))
        for number, link in forwards.feeds.items():
            self._pop(link, number)
        for link in forwards.links:
            if client.presence.is_sent_away and self._view.feature_level >= SILENT_WORKERS:
                _send_notice(link, client.id, SENT_AWAY)
            link.send("gone", peer.ClientGone(client=client.id))

    def close(self) -> None:
        """The broker stops: reject all requests."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        # First all of them: a reply can close its client's connection, which changes the dictionaries.
        in_flight = [request for link in list(self._requests) for request in self._pop_all(link).values()]
        for request in [*self.pending.pop_overdue(float("inf")), *in_flight]:
            request.reply_error(error("UNAVAILABLE", reason="the broker is stopping"))
