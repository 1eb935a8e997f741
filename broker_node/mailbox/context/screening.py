"""Applies the content policy of a recipient to the context from a session with another line."""

from collections.abc import Callable
from functools import partial

from broker_node.access.control import AccessControl
from broker_node.access.searches import Lane, SearchTicket
from broker_node.mailbox.context.excerpts import only_permitted
from broker_node.mailbox.writing.screening import BROKER_USER
from mq9.errors import Mq9Error, NotLoaded


def screen_context(
    access: AccessControl,
    session: bytes,
    address: bytes,
    context: bytes,
    done: Callable[[bytes | Mq9Error], None],
) -> None:
    """Call `done` with the permitted part of a context, at once or after a long search."""
    if not context or access.other_line(session, address) is None:
        done(context)
    else:
        keep = partial(_permitted, access, session, address, context, SearchTicket())
        _attempt(keep, done, None)


def _permitted(
    access: AccessControl, session: bytes, address: bytes, context: bytes, ticket: SearchTicket
) -> bytes:
    return access.searches.run_check(
        ticket,
        Lane(BROKER_USER, address),
        lambda read: only_permitted(context, partial(access.may_quote, session, address, read)),
    )


def _attempt(
    keep: Callable[[], bytes], done: Callable[[bytes | Mq9Error], None], failure: Mq9Error | None
) -> None:
    try:
        result = failure or keep()
    except NotLoaded as missing:
        missing.load(partial(_attempt, keep, done), "")
    else:
        done(result)
