"""The JSON pages of the monitoring port.

Names and types are those of nats-server, so that its tools (nats-top, exporters) can read them.

Every list has pages of limited size. No page contains a password, a token, a payload or a private
address. With tenants, hidden_names.py removes the other names for visitors without a login.
"""

import asyncio
import os
import resource
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from heapq import nlargest
from itertools import islice
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

from broker_node.access.outages import policy_outages
from broker_node.access.stops import SHOWN_MAX
from broker_node.base.subjects import visible_subject
from broker_node.mailbox.reports.deadlocks import find_deadlocks
from broker_node.mailbox.reports.description import describe, describing_rows
from broker_node.mailbox.reports.lag_reporter import Backlog, largest_counts, total_backlog
from broker_node.mailbox.state.fetch_request import responding_polls
from broker_node.storage.interface import Table
from broker_node.storage.layout import shard_range
from broker_node.storage.records import MailboxState, unpack_state
from mq9 import __version__
from mq9.common.config import limits
from mq9.common.config.features import FEATURE_LEVEL
from mq9.errors import StorageError
from mq9.monitor.queries import IN_SYNC, BadQuery, is_set
from mq9.protocol.address import HIDDEN

if TYPE_CHECKING:
    from broker_node.clients.base_session import AnySession
    from broker_node.clients.manager import ConnectionManager
    from broker_node.cluster.node import ClusterNode
    from broker_node.dispatch.broker import Broker
    from broker_node.mailbox.model import Mailbox, StorageBackend
    from broker_node.monitor.server_extension import ServerExtension
    from broker_node.partitions.partition import Partition
    from broker_node.pubsub.sublist import Subscription
    from mq9.common.base.clock import Clock
    from mq9.common.config.settings import Settings

Page = dict[str, Any]
Query = Mapping[str, str]

MAILBOXES_SORTED_MAX: Final = 100  # in a sorted list
# A page does about this much work in one iteration of the event loop, counted as in a scan.
STEP_ROWS: Final = max(limits.SCAN_ROWS // 5, 2)
FULL: Final = "the disk is full: the broker accepts no new messages"
SILENT: Final = "the broker does not answer"
_SORT_KEYS: Final[dict[str, Callable[[MailboxState], int]]] = {
    "bytes": lambda state: state.size,
    "messages": lambda state: sum(state.counts),
}


class Server(Protocol):
    """What the pages and the metrics read of the server (server.py)."""

    settings: Settings
    clock: Clock
    server_id: str
    broker: Broker
    clients: ConnectionManager
    node: ClusterNode | None  # None outside a cluster
    port: int
    monitor_port: int
    ports: dict[str, int]  # all that are bound for clients, by the name of their setting
    extensions: list[ServerExtension]
    is_draining: bool

    def uptime_s(self) -> float: ...

    def totals(self) -> dict[str, int]: ...


def page_of(query: Query) -> tuple[int, int]:
    """(offset, limit) of the requested page."""
    return page_number(query, "offset", 0, 0, 1 << 31), page_number(
        query, "limit", limits.MONITOR_PAGE_MAX, 1, limits.MONITOR_PAGE_MAX
    )


def page_number(query: Query, name: str, default: int, low: int, high: int) -> int:
    """A parameter of a page, at most `high`. Raises BadQuery."""
    text = query.get(name, "")
    if not text:
        return default
    if not (text.isascii() and text.isdigit() and len(text) <= 10) or int(text) < low:
        raise BadQuery(f"{name} must be a whole number from {low} to {high}")
    return min(int(text), high)


async def completed(page: Page) -> Page:
    """Return the page with the rows of its lists.

    At each None in a list, the clients of the broker run.
    """
    for name, rows in page.items():
        if isinstance(rows, Iterator):
            page[name] = found = []
            for row in rows:
                if row is None:
                    await asyncio.sleep(0)
                else:
                    found.append(row)
    return page


def _in_slices[Item](
    items: Iterable[Item], rows_of: Callable[[Item], int], show: Callable[[Item], Page]
) -> Iterator[Page | None]:
    """Yield the items of one list of a page.

    The list contains None where the clients of the broker must run, because the items
    before took as long as reading STEP_ROWS rows.
    """
    rows = 0
    for item in items:
        yield show(item)
        rows += rows_of(item)
        if rows >= STEP_ROWS:
            rows = 0
            yield None


def healthz(server: Server, query: Query) -> Page:
    """`status` is "ok", or "unavailable" with the reason in `error`.

    On a full disk, it is "ok" with a `warning`: clients must still reach the broker, because they
    can free space. A broker without data also warns if it lacks a link with a leader.
    So does a broker whose archive lacks an object.
    With `in-sync`, a member of a cluster must also have its data.
    """
    if server.is_draining:
        return {"status": "unavailable", "error": "draining"}
    if failure := server.broker.health() or (
        server.node.health() if server.node is not None else ""
    ):
        return {"status": "unavailable", "error": failure}
    link_warning = server.node.link_warning() if server.node is not None else ""
    if (
        is_set(query, IN_SYNC)
        and server.node is not None
        and (problem := server.node.readiness.problem(server.node.peers.up()))
    ):
        return {"status": "unavailable", "error": "; ".join(filter(None, (problem, link_warning)))}
    warning = link_warning if server.broker.store.stat().writable else FULL
    warning = warning or server.broker.contents.missing.problem
    return {"status": "ok", "warning": warning} if warning else {"status": "ok"}


def varz(server: Server, query: Query) -> Page:
    """Settings, limits and totals of the server."""
    settings, clients, traffic = server.settings, server.clients, server.totals()
    uptime_s = server.uptime_s()
    cluster: Page = {"cluster": server.node.stats()} if server.node is not None else {}
    return {
        "server_id": server.server_id,
        "server_name": clients.info["server_name"],
        "version": clients.info["version"],
        "mq9_version": __version__,
        # of this release, and so of its data; that of a cluster can be lower
        "mq9_feature_level": FEATURE_LEVEL,
        "proto": 1,
        "host": settings.host,
        "port": server.port,
        "auth_required": clients.auth.is_required,
        "tls_required": bool(settings.tls_cert),
        "tls_verify": settings.tls_verify,
        "http_host": settings.monitor_host,
        "http_port": server.monitor_port,
        "max_connections": clients.max_connections,
        "max_subscriptions": settings.max_subscriptions,
        "max_payload": settings.max_payload,
        "max_pending": settings.max_pending,
        "max_control_line": limits.CONTROL_LINE_BYTES_MAX,
        "auth_timeout": clients.timing.authenticate_s,
        "tls_timeout": clients.timing.handshake_s,
        "write_deadline": _nanoseconds(settings.write_deadline_s),
        "ping_interval": _nanoseconds(settings.ping_interval_s),
        "ping_max": settings.max_pings_out,
        "start": _time(server, -uptime_s),
        "now": _time(server, 0),
        "uptime": duration(uptime_s),
        "mem": resident_bytes(),
        "cores": os.cpu_count() or 1,
        "cpu": round(100 * sum(os.times()[:2]) / max(uptime_s, 1.0), 2),
        "connections": len(clients.sessions),
        "total_connections": traffic["connections"],
        "routes": 0,
        "remotes": 0,
        "leafnodes": 0,
        "in_msgs": traffic["in_msgs"],
        "out_msgs": traffic["out_msgs"],
        "in_bytes": traffic["in_bytes"],
        "out_bytes": traffic["out_bytes"],
        "slow_consumers": traffic["slow_consumers"],
        "stale_connections": traffic["stale_connections"],
        "subscriptions": len(server.broker.core.sublist),
        **added_fields(server, "/varz"),
        **cluster,
    }


def added_fields(server: Server, path: str) -> Page:
    """What the extensions add to a page."""
    return {
        name: value
        for each in server.extensions
        for name, value in each.page_fields(server, path).items()
    }


def connz(server: Server, query: Query) -> Page:
    """The clients, oldest first.

    `subs=1` adds their subscriptions, but not to the rest of the page after
    MONITOR_SUBSCRIPTIONS_MAX.
    """
    offset, limit = page_of(query)
    sessions = server.clients.sessions
    cid = page_number(query, "cid", 0, 0, 1 << 62)
    chosen = (
        list(islice(sessions.values(), offset, offset + limit))
        if not cid
        else [sessions[cid]]
        if cid in sessions
        else []
    )
    subs_left = limits.MONITOR_SUBSCRIPTIONS_MAX if is_set(query, "subs") else 0

    def show(session: AnySession) -> Page:
        nonlocal subs_left
        row = _connection(server, session, with_subs=subs_left > 0)
        subs_left -= len(session.subscriptions)
        return row

    return {
        "server_id": server.server_id,
        "now": _time(server, 0),
        "num_connections": len(chosen),
        "total": len(sessions),
        "offset": offset,
        "limit": limit,
        "connections": _in_slices(chosen, lambda session: 10 + len(session.subscriptions), show),
    }


def _connection(server: Server, session: AnySession, *, with_subs: bool) -> Page:
    now = server.clock.monotonic_s()
    age_s = now - session.started_s
    idle_s = session.idle_s(now)
    row: Page = {
        "cid": session.id,
        "kind": "Client",
        "type": session.protocol,
        "ip": session.address,
        "port": session.port,
        "start": _time(server, -age_s),
        "last_activity": _time(server, -idle_s),
        "uptime": duration(age_s),
        "idle": duration(idle_s),
        "pending_bytes": session.link.pending_bytes,
        "in_msgs": session.in_msgs,
        "out_msgs": session.out_msgs,
        "in_bytes": session.in_bytes,
        "out_bytes": session.out_bytes,
        "subscriptions": len(session.subscriptions),
    }
    from_connect = {"name": session.name, "lang": session.lang, "version": session.version}
    row |= {name: value for name, value in from_connect.items() if value}
    if session.protocol != "nats":
        row[f"{session.protocol}_client"] = session.name
    tls = session.link.tls_info()
    if tls is not None:
        row["tls_version"], row["tls_cipher_suite"] = tls
    if with_subs:
        row["subscriptions_list"] = [
            visible_subject(sub.subject) for sub in session.subscriptions.values()
        ]
    return row


def subsz(server: Server, query: Query) -> Page:
    """The routing table. `subs=1` adds its entries."""
    offset, limit = page_of(query)
    sublist = server.broker.core.sublist
    matches = sublist.hits + sublist.misses
    page: Page = {
        "server_id": server.server_id,
        "now": _time(server, 0),
        "num_subscriptions": len(sublist),
        "num_cache": sublist.cached,
        "num_inserts": sublist.inserts,
        "num_removes": sublist.removes,
        "num_matches": matches,
        "cache_hit_rate": round(sublist.hits / matches, 6) if matches else 0.0,
        "total": len(sublist),
        "offset": offset,
        "limit": limit,
    }
    if is_set(query, "subs"):
        page["subscriptions_list"] = [
            _subscription(session, sub) for session, sub in _subscriptions(server, offset, limit)
        ]
    return page


def _subscriptions(
    server: Server, offset: int, limit: int
) -> Iterator[tuple[AnySession, Subscription]]:
    """Yield one page of all subscriptions.

    Connections before the page cost one step each, not one for each subscription.
    """
    for session in server.clients.sessions.values():
        count = len(session.subscriptions)
        if offset < count:
            for sub in islice(session.subscriptions.values(), offset, offset + limit):
                limit -= 1
                yield session, sub
        if limit <= 0:
            return
        offset = max(0, offset - count)


def _subscription(session: AnySession, sub: Subscription) -> Page:
    row: Page = {
        "subject": visible_subject(sub.subject),
        "sid": _text(sub.sid),
        "msgs": sub.delivered,
        "cid": session.id,
    }
    if sub.queue:
        row["qgroup"] = visible_subject(sub.queue)
    if sub.limit:
        row["max"] = sub.limit
    return row


def mailz(server: Server, query: Query) -> Page:
    """The mailboxes in memory, which are those in use.

    Private ones have an id instead of an address. `sort=bytes` or `sort=messages` lists the largest
    of all mailboxes instead.
    """
    offset, limit = page_of(query)
    sort = query.get("sort", "")
    if sort and sort not in _SORT_KEYS:
        raise BadQuery(f"sort must be {' or '.join(_SORT_KEYS)}")
    partitions = server.broker.cluster.partitions()
    active: Iterator[tuple[Partition, Mailbox]] = (
        (partition, mailbox)
        for partition in partitions
        for mailbox in partition.mailboxes.active.values()
    )
    return {
        "server_id": server.server_id,
        "mailboxes_total": sum(partition.mailboxes.count() for partition in partitions),
        "active": sum(len(partition.mailboxes.active) for partition in partitions),
        "offset": offset,
        "limit": limit,
        "mailboxes": (
            _largest(partitions, min(limit, MAILBOXES_SORTED_MAX), _SORT_KEYS[sort])
            if sort
            else _in_slices(
                list(islice(active, offset, offset + limit)),
                lambda item: describing_rows(item[1]),
                _mailbox,
            )
        ),
    }


def name_of(server: Server) -> str:
    """The name of a broker in lists of brokers."""
    return server.node.node if server.node is not None else str(server.clients.info["server_name"])


def _problem(server: Server) -> str:
    """What an operator must know about this broker; empty if it works."""
    broker = server.broker
    problem: str = (
        "the broker is stopping" if server.is_draining else healthz(server, {}).get("error", "")
    )
    if not problem and not broker.store.stat().writable:
        problem = FULL
    problem = problem or broker.archive_problem
    if not problem and broker.timekeeper is not None:
        problem = broker.timekeeper.problem
    if not problem and server.node is not None:
        problem = server.node.stalled_jobs
    return problem or broker.access.trust.problem


def summary(server: Server, query: Query | None = None) -> Page:
    """This broker as one row in a list of brokers."""
    report = server.broker.report()
    return {
        "name": name_of(server),
        "server_id": server.server_id,
        "mq9_version": __version__,
        "problem": _problem(server),
        "uptime_s": round(server.uptime_s(), 3),
        "connections": report.clients,
        "mailboxes": report.mailboxes,
        "ready": report.ready,
        "sent": report.sent,
        "delivered": report.delivered,
        "acknowledged": report.acknowledged,
        "tasks_completed": server.broker.counters.tasks_completed,
        "tasks_failed": server.broker.counters.tasks_failed,
        "mem": resident_bytes(),
        **_disk(server),
        "held": _held(server),
        "policy_outages": policy_outages(server.broker.access, server.broker.model_queue),
        "model_services": model_services(server),
        **_stopped(server),
        **(_served(server) if server.node is not None else {}),
    }


def model_services(server: Server) -> list[Page]:
    """The state and the last error of the embedding service, the judge and each guard.

    The metrics have no login, so an agent of a tenant has a number in place of its name.
    """
    broker = server.broker
    judge, checks = broker.judge.referee, broker.access.checks
    statuses = {
        ("embedding", server.settings.embedding_model): broker.registry.background.service_status,
        ("judge", judge.role.name): judge.status,
    }
    for guard in broker.access.guards.referees:
        is_in_use = checks is not None and guard.role.name in checks.guards
        if is_in_use and guard.status is not None:
            statuses["guard", guard.role.name] = guard.status
    rows = []
    for number, ((role, name), status) in enumerate(statuses.items()):
        if status is None:
            continue
        is_of_tenant = role != "embedding" and broker.access.tenant_at(name)
        shown = f"{HIDDEN} {number}" if is_of_tenant else name
        last_error = status.last_error.replace(name, shown)
        rows.append(
            {"role": role, "name": shown, "state": status.state.value, "last_error": last_error}
        )
    return rows


def _served(server: Server) -> Page:
    partitions = server.broker.cluster.partitions()
    return {
        "slots": [slot for each in partitions for slot in each.shard or ()],
        "shards_served": len(partitions),
    }


def _disk(server: Server) -> Page:
    if not server.settings.weight:
        return {"store_bytes": 0, "disk_free_bytes": 0, "without_storage": True}
    stat = server.broker.store.stat()
    return {
        "store_bytes": stat.used_bytes,
        "disk_free_bytes": stat.disk_free_bytes,
        "disk_almost_full": server.broker.disk.is_almost_full(stat),
    }


def count_stops(server: Server) -> int:
    """How many things of this broker lack a right of their user."""
    return sum(len(partition.mailboxes.stops) for partition in server.broker.cluster.partitions())


def _stopped(server: Server) -> Page:
    """Return the page fields about the activities that have stopped for lack of a right.

    With the id of a mailbox, the operator gets the whole reason from MAILBOX.INFO.
    """
    stops = (
        (each.mailboxes, stop)
        for each in server.broker.cluster.partitions()
        for stop in each.mailboxes.stops
    )
    rows = []
    for mailboxes, stop in islice(stops, SHOWN_MAX):
        mailbox = mailboxes.active.get(stop.address)
        rows.append(
            stop.describe_in_public() | ({} if mailbox is None else {"id": str(mailbox.id)})
        )
    return {"stopped_total": count_stops(server), "stopped": rows}


def _held(server: Server) -> dict[str, int]:
    """By mailbox id, the messages in each quarantine that this broker serves."""
    checks, held = server.broker.access.checks, {}
    for address in checks.quarantines if checks is not None else ():
        partition = server.broker.cluster.find_partition(address)[1]
        with suppress(StorageError):  # the next request for the corrupt mailbox reports it
            if partition is not None and (mailbox := partition.mailboxes.lookup(address)):
                held[str(mailbox.id)] = mailbox.messages
    return held


def cluster_backlog(server: Server) -> Backlog:
    """The sum of the latest reports of all brokers."""
    return total_backlog(
        [server.broker.report(), *(server.node.backlogs() if server.node is not None else ())]
    )


def backlogz(server: Server, held: Mapping[int, int]) -> Page:
    """Whether anything is stuck, and where: in a cluster, on any broker.

    The brokers collect these numbers all the time, so the page costs little. What is not about the
    backlog, for example the memory, is that of this broker. `held` has the number of messages in
    each quarantine, by mailbox id.
    """
    backlog, now_ms = cluster_backlog(server), server.broker.clock.wall_ms()
    held = {**backlog.held, **held}
    letters = {key: count for key, count in backlog.dead_letters.items() if key not in held}

    def reference(number: int) -> Page:
        return {
            "id": str(number),
            "mail_address": backlog.public.get(number) or _active_address(server, number),
        }

    def listed(counts: Mapping[int, int], more: Callable[[int], Page] = lambda _: {}) -> Page:
        rows = [
            {**reference(number), "count": count, **more(number)}
            for number, count in largest_counts(counts)
        ]
        return {"total": sum(counts.values()), "mailboxes": rows}

    groups = [
        {
            **reference(lag.mailbox),
            "group": lag.group,
            "lag": lag.lag,
            "oldest_age_s": lag.oldest_age_ms / 1000,
        }
        for lag in backlog.groups
        if lag.lag
    ]
    return {
        "server_name": server.clients.info["server_name"],
        "mq9_version": __version__,
        "problem": _problem(server),
        "now_ms": server.broker.clock.real_ms(),
        "uptime_s": round(server.uptime_s(), 1),
        "ready": backlog.ready,
        "leased": backlog.leased,
        "paused_mailboxes": backlog.paused_mailboxes,
        "oldest_age_s": max(0, now_ms - backlog.oldest_ms) / 1000 if backlog.oldest_ms else 0.0,
        "groups": groups,
        "dead_letters": listed(
            letters, lambda key: {"tasks": min(letters[key], backlog.task_letters.get(key, 0))}
        ),
        "review": listed(held),
        "unread": listed(
            {key: count for key, count in backlog.unread.items() if key not in backlog.stuck}
        ),
        "stuck": listed(backlog.stuck, lambda key: {"code": backlog.causes[key]}),
        "deadlocks": [
            {"mailboxes": list(map(reference, each))} for each in find_deadlocks(backlog.holdings)
        ],
        "failed": listed(backlog.failed),
        "almost_full": _almost_full(backlog, reference),
        "tasks": backlog.tasks,
        "questions": listed(backlog.asking),
        "totals": _totals(server, backlog),
        "mailboxes": backlog.mailboxes,
        "connections": backlog.clients,
        "mem": resident_bytes(),
        **_disk(server),
        **({"cluster": server.node.stats()} if server.node is not None else {}),
    }


def _almost_full(backlog: Backlog, reference: Callable[[int], Page]) -> Page:
    """Return the mailboxes and the quotas that are near their limits."""
    return {
        "mailboxes": [
            {**reference(number), "percent": percent}
            for number, percent in largest_counts(backlog.almost_full)
        ],
        "quotas": [
            {"owner": owner, "percent": need.percent}
            for owner, need in sorted(backlog.almost_full_quotas.items())
        ],
    }


def _totals(server: Server, backlog: Backlog) -> Page:
    """Return the message counts of all brokers, and the traffic of this one."""
    traffic = {
        name: value for name, value in server.totals().items() if name.startswith(("in_", "out_"))
    }
    return {
        "sent": backlog.sent,
        "delivered": backlog.delivered,
        "acknowledged": backlog.acknowledged,
        **traffic,
    }


def _active_address(server: Server, number: int) -> str:
    """The address of a public mailbox in memory, which may be newer than the last report."""
    mailboxes = (
        partition.mailboxes.by_id.get(number) for partition in server.broker.cluster.partitions()
    )
    mailbox = next(filter(None, mailboxes), None)
    return mailbox.name if mailbox is not None and mailbox.definition.public else HIDDEN


def _largest(
    partitions: Collection[Partition], limit: int, key: Callable[[MailboxState], int]
) -> Iterator[Page | None]:
    """The mailboxes with the largest `key`, also those that are not in memory."""
    found: list[tuple[int, int, Partition, StorageBackend]] = []
    for partition in partitions:
        for backend in (partition.mailboxes.durable, partition.mailboxes.memory):
            for states in _states(backend):
                found += [(key(state), number, partition, backend) for number, state in states]
                found = nlargest(limit, found, key=itemgetter(0))
                yield None
    for _, number, partition, backend in found:
        with suppress(StorageError):
            if mailbox := partition.mailboxes.by_mailbox_id(backend, number):
                yield _mailbox((partition, mailbox))
                yield None


def _states(backend: StorageBackend) -> Iterator[list[tuple[int, MailboxState]]]:
    """The ids and counters of all mailboxes, in lists of limited length."""
    start, stop = shard_range(backend.shard)
    while rows := backend.store.scan(Table.STATE, start, stop, STEP_ROWS):
        states: list[tuple[int, MailboxState]] = []
        for key, row in rows:
            with suppress(StorageError):  # `mq9 verify` reports corruption
                states.append((int.from_bytes(key), unpack_state(key, row)))
        yield states
        start = rows[-1][0] + b"\0"


def _mailbox(item: tuple[Partition, Mailbox]) -> Page:
    partition, mailbox = item
    row = describe(mailbox, partition.groups, partition.clock, for_owner=False)
    oldest_ms = partition.reader.oldest_ms(mailbox)
    age_s = max(0, partition.clock.wall_ms() - oldest_ms) / 1000 if oldest_ms else 0.0
    return {
        "id": str(mailbox.id),
        **row,
        "oldest_age_s": age_s,
        "waiting": len(responding_polls(mailbox)),
    }


def duration(seconds: float) -> str:
    """A duration in the format of nats-server: 1d2h3m4s, without leading zero parts."""
    rest = int(seconds)
    parts: list[str] = []
    for unit, size in (("d", 86_400), ("h", 3600), ("m", 60), ("s", 1)):
        count, rest = divmod(rest, size)
        if count or parts or unit == "s":
            parts.append(f"{count}{unit}")
    return "".join(parts)


def resident_bytes() -> int:
    """Memory of this process that is in RAM now. Without /proc (macOS), the peak."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()
    except OSError, IndexError, ValueError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        # bytes on macOS, KiB on other systems
        return peak if sys.platform == "darwin" else peak * 1024


def _time(server: Server, offset_s: float) -> str:
    """The time `offset_s` from now, in RFC 3339 format and UTC."""
    moment = datetime.fromtimestamp(server.clock.real_ms() / 1000 + offset_s, UTC)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _nanoseconds(seconds: float) -> int:
    return int(seconds * 1e9)


def _text(data: bytes) -> str:
    return data.decode(errors="replace")
