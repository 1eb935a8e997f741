"""The list of all counters, places, shares and tables of requests in a broker, and a search that reads them.

    held(parts_of(broker), OF_REQUESTS)        # {"Forwarder.unanswered": 3}; empty if the broker holds nothing

A new counter or table belongs into one of the lists. idle.py checks them after every test.
"""

from __future__ import annotations

import gc
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import islice
from types import MethodType
from typing import Any, Final

from broker_node.commands.feeds import FEED_FETCH
from broker_node.features.federation import relay
from broker_node.protocols.jetstream.streams import copy_reads
from mq9.shares import Shares

Holdings = Mapping[str, str]  # name of a class -> names of its attributes

# Empty when all work is done, also while clients are connected and wait for messages.
OF_REQUESTS: Final[Holdings] = {
    # Connections
    "ConnectionManager": "paused",
    "Fanout": "waiting _last_of _bytes _unfinished",
    "Publisher": "slowed",
    "Flusher": "_dirty",
    "PasswordVerifier": "_running _waiting _clients",
    # Mailboxes
    "AckProcessor": "_uncommitted",
    "AuditLog": "_staged",
    "Fetcher": "deferred to_wake",
    "Histories": "waiting _with_query _without_query",
    "InjectionScores": "_jobs _waiting",
    "TrustedKeys": "_waiters waiting",
    "Mailbox": "staged_ops staged_acks staged_keys staged_deletions staged_openings staged_rows tasks",
    "Mailboxes": "retired",
    "PushDispatcher": "staged",
    "ScanQueue": "_scans _loading _places",
    "ScheduleStore": "_staged",
    "SessionTurns": "_turns",
    # Not `changed_groups`: `GroupStore.stage` starts no commit, so the row of a group can wait for the next change of its slot.
    "StorageBackend": "dirty_mailboxes changed_id_rows staged_id_rows staged_objects",
    # The disk, the archive and webhooks
    "GroupCommit": "_waiting _queue _queued_bytes atomic_blocks",
    "Downloads": "_downloads _queue _places _running",
    "S3Objects": "uploads_waiting",
    "WebhookCalls": "_running _waiting",
    "HttpSender": "_requests",
    # Agents
    "Registry": "_staged _in_progress _pending _pending_bytes",
    "DiscoveryCoordinator": "_in_flight _retries queries_in_progress",
    # The cluster
    "AuditRelay": "_events _on_stored",
    "Forwarder": "unanswered miscounted miscounted_bytes _probes _returning _open_rows",
    "PendingRequests": "_queues _bytes_of _places_of _accounts bytes returned",
    "RemoteRequestHandler": "_dropped _acknowledged _returning",
    "RemoteDeliveries": "_unconfirmed _congested _questions",
    "Replicator": "uncommitted_bytes",
    "Link": "queued_bytes",
    "PeerLinks": "_hellos",
    # JetStream
    "Changes": "waiting",
    "Consumer": "_waiting _unconfirmed",
    "Consumers": "_removing",
    "Outlet": "_due",
    "IntoStreams": "_unconfirmed",
    "Steps": "_waiting held_bytes",
    "StreamReader": "watchers",
    "Streams": "last_matches",
    "Trimmer": "waiting",
    # AMQP
    "Bindings": "changing",
    # MQTT
    "Copies": "waiting_bytes _lanes _held _work",
    "SessionBrokers": "_updates _on_told _readings _on_current _held_replies",
    "MqttSessions": "_unsaved_ends",
    # Federation
    "Inbox": "active",
    "Peer": "_parcels_bytes",
    "Relay": "_asked",
    "_Queue": "_staged",
}

# Empty when the clients of all brokers have gone.
OF_CLIENTS: Final[Holdings] = {
    # Connections and subscriptions
    "ConnectionManager": "sessions unauthenticated _unauthenticated_by_network stalled handshakes _connections subscriptions",
    "Turns": "_waiting",
    # Mailboxes
    "Fetcher": "long_poll_count long_polls_of",
    "Leases": "groups_of",
    "Mailbox": "long_polls windows task_watches",
    "TaskWatches": "_by_owner _by_reply _due",
    "Waits": "_shares _of_connection _feeds _feeds_of _watches",
    # The v1 dialect
    "Partition": "_push_subscriptions",
    "PublicDirectory": "subscribers remembered",
    "PushDispatcher": "by_mailbox by_client",
    # The cluster
    "Forwarder": "of_clients long_polls _clients",
    "RemoteRequestHandler": "_clients",
    "RemoteSubscribers": "_all",
    "RoutedSubscriptions": "_by_sub _by_number _by_slot _by_client _unattached _to_report",
    # Other protocols
    "Outlet": "_blocked",
    "Hub": "waiting_bytes",
    "MqttSessions": "_connections",
    "SlotSessions": "holders",
    "KafkaServer": "connections",
    "KafkaRelay": "_asked running",
    "HttpServer": "callers _places _memory",
    "Federation": "_accepted",
    "Link": "_waiting _serving_bytes",
    "Peer": "_calls",
    "Deputies": "of_client places memory",
    "NatsAgents": "_instances",
    "Port": "_expected _sends _subscriptions",
}

# The same, but only in a server: tests without sockets add subscriptions that belong to no connection.
OF_SERVERS: Final[Holdings] = {"CoreRouter": "sublist", "ClusterRouter": "sublist", "Interest": "_local"}

# The places of what is stored, or kept for a while. Each partition returns its part when it closes, so any rest is a leak.
OF_PARTITIONS: Final[Holdings] = {
    "StreamHost": "consumer_places consumer_items batch_bytes schedule_places",
    "Directory": "_watchers",
    "Histories": "memory",
    "LiveOutputs": "memory _entries",
    "SessionHost": "filter_bytes",
    "SchedulePlaces": "schedules timers",
    "WebhookCalls": "webhooks",
    "Waits": "_shares _of_connection _feeds _feeds_of _watches",
}

_PACKAGES: Final = ("broker_node.", "mq9.access.")
_DATA: Final = {"Route", "Command", "Delivery", "Lease", "Group", "AgentTable", "Indexer", "Batch", "TimerHeap", "Grants"}
_IGNORED, _PART, _OF_TEST, _CONTAINER, _CALLBACK = range(5)  # what an object is for the search
_ITEMS_MAX: Final = 300  # that the search reads of one container: more than a broker has slots


def _in_flight(forwarder: Any) -> list[Any]:
    from broker_node.cluster.routing.forwarder import _as_request  # noqa: PLC0415  # a single broker must not import it

    return [_as_request(*each) for of_link in forwarder._requests.values() for each in of_link.items()]


def _counted(forwarder: Any) -> list[Any]:
    return [each for each in _in_flight(forwarder) if not each.subject.startswith(FEED_FETCH)]


def _bytes_in_flight(forwarder: Any) -> int:
    from broker_node.cluster.routing.forwarder import _counted_bytes  # noqa: PLC0415  # see above

    return sum(map(_counted_bytes, _counted(forwarder)))


def _may_wait(request: Any) -> bool:
    return bool(request.is_long_poll or request.subject in (copy_reads.READ, relay.CALL))


# What no attribute shows, because the requests that wait for messages are in the same counters. A mirror always has one.
DERIVED: Final[dict[str, Callable[[Any], int]]] = {
    "unanswered": lambda forwarder: sum(not _may_wait(each) for each in _in_flight(forwarder)),
    "of_clients": lambda forwarder: sum(each.subject != copy_reads.READ for each in _in_flight(forwarder)),
    "miscounted": lambda forwarder: forwarder.in_flight - len(_counted(forwarder)),
    "miscounted_bytes": lambda forwarder: forwarder._bytes - _bytes_in_flight(forwarder),
}


def held(parts: Iterable[Any], *lists: Holdings) -> dict[str, int]:
    """What these objects hold, by `Class.attribute`. Classes with the same name have only some of the attributes."""
    amounts: Counter[str] = Counter()
    for part in parts:
        kind = type(part).__name__
        for holdings in lists:
            for name in holdings[kind].split() if kind in holdings else ():
                if amount := _amount(DERIVED[name](part) if name in DERIVED else getattr(part, name, 0)):
                    amounts[f"{kind}.{name}"] += amount
    return dict(amounts)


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
    while stack:
        each: Any = stack.pop()
        role = _ROLES[type(each)]
        if not everywhere and (role == _CALLBACK or (type(each).__name__ == "Partition" and each._is_closed)):
            continue
        if role in (_PART, _OF_TEST):
            parts.append(each)
        if role == _CONTAINER and len(each) > _ITEMS_MAX:
            others = [*islice(each, _ITEMS_MAX), *islice(each.values() if isinstance(each, dict) else (), _ITEMS_MAX)]
        else:
            others = gc.get_referents(each) if role != _OF_TEST else []
        for other in others:
            if (role := _ROLES[type(other)]) and (role != _CONTAINER or other) and id(other) not in seen:
                seen[id(other)] = other
                stack.append(other)
    return parts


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
