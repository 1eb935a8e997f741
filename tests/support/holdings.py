"""Reads the counters, places, shares and tables of requests that the parts of a broker have registered with `holds`.

    held_by([broker], Scope.REQUESTS)        # {"Forwarder.unanswered": 3}; empty if the broker holds nothing

`PARTS` knows all parts in this process. Nearly always none of them holds anything. Otherwise a search through the objects of the
broker decides, because such a part can also belong to another broker, or to one that has crashed.
"""

import gc
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial, wraps
from itertools import islice
from types import MethodType
from typing import Any, Final
from weakref import ref

from broker_node.access.rules.passwords import PasswordVerifier
from broker_node.base.holdings import REGISTERED, Scope, holds, on_registered
from broker_node.commands.feeds import FEED_FETCH
from broker_node.dispatch.broker import Broker
from broker_node.features.federation import relay
from broker_node.mailbox.shared.live_outputs import LiveOutputs
from broker_node.mailbox.tasks.task_watches import TaskWatches
from broker_node.protocols.jetstream.streams import copy_reads
from mq9.common.base.shares import Shares

# its package must not import the broker
holds(for_requests="_running _waiting _clients")(PasswordVerifier)
holds(for_partitions="memory _entries")(LiveOutputs)
holds(for_clients="_by_owner _by_reply _due")(TaskWatches)

_PACKAGES: Final = "broker_node."
_DATA: Final = {
    "Route",
    "Command",
    "Delivery",
    "Lease",
    "Group",
    "AgentTable",
    "Indexer",
    "Batch",
    "TimerHeap",
    "Grants",
}
_IGNORED, _PART, _OF_TEST, _CONTAINER, _CALLBACK = range(5)  # what an object is for the search
_ITEMS_MAX: Final = 300  # that the search reads of one container: more than a broker has slots


def _in_flight(forwarder: Any) -> list[Any]:
    from broker_node.cluster.routing.forwarder import _as_request  # noqa: PLC0415  # a single broker must not import it

    return [
        _as_request(*each) for of_link in forwarder._requests.values() for each in of_link.items()
    ]


def _counted(forwarder: Any) -> list[Any]:
    return [each for each in _in_flight(forwarder) if not each.subject.startswith(FEED_FETCH)]


def _bytes_in_flight(forwarder: Any) -> int:
    from broker_node.cluster.routing.forwarder import _counted_bytes  # noqa: PLC0415  # see above

    return sum(map(_counted_bytes, _counted(forwarder)))


def _bytes_that_wait(forwarder: Any) -> int:
    from broker_node.cluster.routing.forwarder import _waiting_bytes  # noqa: PLC0415  # see above

    return sum(map(_waiting_bytes, _counted(forwarder)))


def _may_wait(request: Any) -> bool:
    return bool(request.is_long_poll or request.subject in (copy_reads.READ, relay.CALL))


# What no attribute shows, because the requests that wait for messages are in the same counters. A mirror always has one.
_OF_FORWARDER: Final[dict[Scope, dict[str, Callable[[Any], int]]]] = {
    Scope.REQUESTS: {
        "unanswered": lambda forwarder: sum(not _may_wait(each) for each in _in_flight(forwarder)),
        "miscounted": lambda forwarder: forwarder.in_flight - len(_counted(forwarder)),
        "miscounted_bytes": lambda forwarder: forwarder._bytes - _bytes_in_flight(forwarder),
        "miscounted_waiting": lambda forwarder: (
            forwarder._waiting_bytes - _bytes_that_wait(forwarder)
        ),
    },
    Scope.CLIENTS: {
        "of_clients": lambda forwarder: sum(
            each.subject != copy_reads.READ for each in _in_flight(forwarder)
        )
    },
}


class Parts:
    """The objects of all registered classes. It keeps none of them alive.

    Other threads and the garbage collector change the table. `list` reads it in one step; `dict.copy` can start the collector.
    """

    def __init__(self) -> None:
        self._references: dict[int, ref[Any]] = {}  # by the id of the object

    def enable(self) -> None:
        if self._observe not in on_registered:
            on_registered.append(self._observe)
            for kind in REGISTERED:
                self._observe(kind)

    def _observe(self, kind: type) -> None:
        """The constructor records each object. A broker outside the tests has the constructor without this."""
        construct = kind.__init__

        @wraps(construct)
        def construct_and_record(part: object, *arguments: Any, **keywords: Any) -> None:
            construct(part, *arguments, **keywords)
            self._references[id(part)] = ref(part, partial(self._references.pop, id(part)))

        kind.__init__ = construct_and_record

    def __iter__(self) -> Iterator[Any]:
        parts = [each() for each in self.checkpoint()]
        return (part for part in parts if part is not None)

    def checkpoint(self) -> list[ref[Any]]:
        """The argument for `forget_since`."""
        return list(self._references.values())

    def forget_since(self, checkpoint: list[ref[Any]]) -> None:
        """Otherwise the parts of earlier tests would cause searches until the garbage collector frees them."""
        earlier = set(map(id, checkpoint))
        for key in list(self._references):
            if id(self._references.get(key)) not in earlier:
                self._references.pop(key, None)


PARTS: Final = Parts()


def held_by(roots: Sequence[object], *scopes: Scope, everywhere: bool = False) -> dict[str, int]:
    """What these brokers or servers hold, by `Class.attribute`. `everywhere` is as for `parts_of`."""
    if not any(_amounts(PARTS, scopes)):
        return {}
    return held(parts_of(*roots, everywhere=everywhere), *scopes)


def held(parts: Iterable[Any], *scopes: Scope) -> dict[str, int]:
    """What these objects hold, by `Class.attribute`."""
    total: Counter[str] = Counter()
    for name, amount in _amounts(parts, scopes):
        total[name] += amount
    return dict(total)


def _amounts(parts: Iterable[Any], scopes: tuple[Scope, ...]) -> Iterator[tuple[str, int]]:
    """Only those that are not 0."""
    for part in parts:
        kind = type(part)
        for name in _names(kind, scopes):
            value = getattr(part, name, 0)
            if value and (amount := _amount(value)):
                yield f"{kind.__name__}.{name}", amount
        for scope in scopes if kind.__name__ == "Forwarder" else ():
            for name, count in _OF_FORWARDER.get(scope, {}).items():
                if amount := count(part):
                    yield f"Forwarder.{name}", amount


@cache
def _names(kind: type, scopes: tuple[Scope, ...]) -> list[str]:
    return (
        [name for scope in scopes for name in REGISTERED[kind][scope]] if kind in REGISTERED else []
    )


def _amount(value: Any) -> int:
    """A table for each link or user counts with its entries."""
    if isinstance(value, Shares):
        return value.used or len(value._used_by)
    if isinstance(value, dict):
        return sum(len(each) if isinstance(each, dict) else 1 for each in value.values())
    return value if isinstance(value, int) else len(value or ())


def parts_of(*roots: object, everywhere: bool = False) -> list[Any]:
    """The objects of a broker that these refer to, and the objects of tests that it refers to, such as its clients.

    Only with `everywhere`, the search includes partitions that have closed, and callbacks, which can belong to them.
    """
    seen = {id(root): root for root in roots}
    parts, stack = [], list(roots)
    brokers = [root for root in roots if isinstance(root, Broker)]
    while stack:
        each: Any = stack.pop()
        if _is_other_broker(each, brokers):
            continue
        role = _ROLES[type(each)]
        if not everywhere and (
            role == _CALLBACK or (type(each).__name__ == "Partition" and each._is_closed)
        ):
            continue
        if role in (_PART, _OF_TEST):
            parts.append(each)
        if role == _CONTAINER and len(each) > _ITEMS_MAX:
            others = [
                *islice(each, _ITEMS_MAX),
                *islice(each.values() if isinstance(each, dict) else (), _ITEMS_MAX),
            ]
        else:
            others = gc.get_referents(each) if role != _OF_TEST else []
        for other in others:
            if (
                (role := _ROLES[type(other)])
                and (role != _CONTAINER or other)
                and id(other) not in seen
            ):
                seen[id(other)] = other
                stack.append(other)
    return parts


def _is_other_broker(part: object, brokers: list[Broker]) -> bool:
    """Some tests let brokers share one registry, through which the search would reach its owner."""
    return bool(brokers) and isinstance(part, Broker) and part not in brokers


class _Roles(dict[type, int]):
    """The role of each class."""

    def __missing__(self, kind: type) -> int:
        if kind.__name__ in _DATA:
            role = _IGNORED
        elif kind.__module__.startswith(_PACKAGES):
            role = _PART
        elif kind.__module__.startswith(("mq9.testing.", "tests.")):
            role = _OF_TEST
        elif issubclass(kind, (dict, list, set, tuple, deque)):
            role = _CONTAINER
        else:
            role = _CALLBACK if kind in (MethodType, partial) else _IGNORED
        self[kind] = role
        return role


_ROLES: Final = _Roles()
