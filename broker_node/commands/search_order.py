"""Keeps a request from overtaking one of its user that waits for a search (access/searches.py)."""

from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Final

import msgspec

from broker_node.access.rules.principal import Author
from broker_node.access.searches import Lane
from broker_node.commands.request import Broker, Request, Scope, address_in
from broker_node.mailbox.writing.screening import name_of_user, search_ticket
from mq9.errors import Mq9Error, NotLoaded
from mq9.nats.frames import Publish
from mq9.protocol.requests import decode


class _Outcome(msgspec.Struct):
    outcome: str | None = None


_outcomes: Final = msgspec.json.Decoder(_Outcome)


def require_order(request: Request) -> None:
    """Give a request its place, and raise NotLoaded if an earlier one for its mailbox waits.

    A single server also keeps the order of a connection across mailboxes.
    """
    searches, ticket = request.broker.access.searches, search_ticket(request)
    ticket.size_bytes = ticket.size_bytes or request.size
    lane = Lane(name_of_user(request.author), address_in(request.command.scope, request.argument))
    if ticket.lane is None and _keeps_connection_order(request.broker):
        lane = searches.merge_lanes(ticket, lane, (lane.user, id(request.client)))
    if searches.is_behind(ticket, lane) and not _may_overtake(request):
        raise NotLoaded(partial(searches.wait, ticket, []))


def pause(request: Request, then: Callable[[], None]) -> None:
    """Continue a handler that has changed nothing after other work, without losing its place."""
    partition, searches = request.partition, request.broker.access.searches
    step = then if partition.audit is None else partition.audit.bind(then)

    def resume(failure: Mq9Error | None) -> None:
        if failure is not None:
            request.fail(failure)
        elif partition.transfers.is_closed:
            request.broker.process(request)
        else:
            step()

    ticket = search_ticket(request)
    if ticket.lane is None or searches.is_immediate:
        then()
    else:
        searches.wait(ticket, [], resume, "")


def _keeps_connection_order(broker: Broker) -> bool:
    """In a cluster, requests for different mailboxes go to different leaders in any case."""
    return broker.cluster.only_partition is not None


def _may_overtake(request: Request) -> bool:
    """Whether the request has no mailbox, or renews a lease, which could expire in the queue."""
    if request.command.name == "MSG.DONE":
        return request.payload == b"+WPI"
    if request.command.name == "MSG.ACK" and b"working" in request.payload:
        return decode(_outcomes, request.payload).outcome == "working"
    return request.command.scope is Scope.BROKER


def unblocked_prefix(broker: Broker, author: Author | None, burst: list[Publish]) -> list[Publish]:
    """Return the requests at the start of a burst that need not wait for an earlier one."""
    lanes, user = broker.access.searches.lanes, name_of_user(author)
    if _keeps_connection_order(broker):  # Only `require_order` knows the connection of a request.
        return [] if any(lane.user == user for lane in lanes) else burst

    def is_unblocked(message: Publish) -> bool:
        return Lane(user, broker.route(message.subject).argument) not in lanes

    return list(takewhile(is_unblocked, burst))
