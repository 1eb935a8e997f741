"""Keeps routed work away from imported cards whose mailbox nobody reads.

An import publishes a description, but starts no worker. The registry does not know the readers of
mailboxes, so a search that meets imported cards asks their mailboxes, and is then repeated without
the unserved ones. A registry without imports pays nothing.

The second search omits all imported cards except those found to be served. So a catalog of any size
usually costs two searches, and neither lowers the lead of a real agent nor reaches the judge. If
five or more unserved cards could fit, and no served one does, up to 15 searches in between look
behind them. A mailbox whose leader does not reply counts as served.

A client that waits for messages without a group, as `watch` does, can be a worker or an observer.
While it is connected, its card gets the requests that no other agent fits. Only the leader's memory
has this fact, so after a failover it counts from the next FETCH.
"""

from collections.abc import Callable
from itertools import count
from typing import Final

from msgspec.structs import replace

from broker_node.base.coroutines import spawn, wait
from broker_node.commands.request import Broker
from broker_node.commands.routing.leaders import read_loads
from broker_node.mailbox.shared.survey import Load
from broker_node.registry.fit.query import NEAREST_MAX, Candidate, Fit, FitQuery, OnFit
from broker_node.registry.fit.verdicts import may_be_confident
from mq9.errors import Mq9Error

# For served cards behind unserved ones. This limits the cost of a request in a large catalog.
_SEARCHES_MAX: Final = 16


def fit_among_served(broker: Broker, query: FitQuery, done: OnFit) -> None:
    """Find the agents that fit, as if unserved cards were not registered."""

    def on_fit(failure: Mq9Error | None, fit: Fit) -> None:
        if _imported(fit):
            spawn(_without_unserved(broker, query, fit), on_checked)
        else:
            done(failure, fit)

    def on_checked(result: Fit | Mq9Error) -> None:
        if isinstance(result, Mq9Error):
            done(result, Fit())
        else:
            done(None, result)

    broker.agents.fit(query, done if query.with_unserved else on_fit)


async def _without_unserved(broker: Broker, query: FitQuery, first: Fit) -> Fit:
    served: set[str] = set()
    unserved: set[str] = set()
    watched: set[str] = set()
    fit = first
    for searches in count(1):
        imported = _imported(fit)
        loads = await read_loads(broker, sorted({each.mailbox for each in imported}), b"")
        for each in imported:
            (served if _may_be_served(loads[each.mailbox]) else unserved).add(each.name)
        watched.update(each.name for each in imported if loads[each.mailbox].is_watched)
        if searches == _SEARCHES_MAX or not _may_hide_others(query, fit, unserved):
            break
        fit = await wait(_search, broker, replace(query, unserved_imports=frozenset(unserved)))
    if not unserved:
        return first
    others: Fit = await wait(_search, broker, replace(query, served_imports=frozenset(served)))
    if watched - served and not others.fitting:
        # A reader without a group may be an observer, so its card takes no work from other agents.
        query = replace(query, served_imports=frozenset(served | watched))
        others = await wait(_search, broker, query)
    fitting = (each.name for each in first.fitting if each.name in unserved)
    return others._replace(unserved=next(fitting, ""))


def _imported(fit: Fit) -> list[Candidate]:
    found = [each.candidate for each in fit.matches] or fit.candidates
    return [each for each in found if each.is_imported]


def _may_hide_others(query: FitQuery, fit: Fit, unserved: set[str]) -> bool:
    """Return whether unserved cards may have displaced the best served one from an answer."""
    if any(each.is_available and each.name not in unserved for each in fit.fitting):
        return False
    good = [each.candidate for each in fit.matches if may_be_confident(query, each)] or fit.fitting
    return sum(each.name in unserved for each in good) >= NEAREST_MAX


def _may_be_served(load: Load) -> bool:
    """Return whether a mailbox has readers. A silent leader must not make another agent fit."""
    is_unknown = load.refusal is not None and not load.exists
    return load.has_workers or load.has_groups or load.awaits_webhook or is_unknown


def _search(broker: Broker, query: FitQuery, done: Callable[[Fit | Mq9Error], None]) -> None:
    broker.agents.fit(query, lambda failure, fit: done(failure or fit))
