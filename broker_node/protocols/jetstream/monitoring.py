"""Streams and their consumers in the metrics, and on the page /jsz of nats-server.

The page has the names and types of nats-server. The broker that gets the request sends `own_query`
to all brokers, each answers with `own_streams`, and `jsz` joins the answers.

The monitoring port has no login. So the page names a stream only if everybody who reaches this port
could also list it as a client, or if its metadata make it public. It never shows the subject to
which a consumer delivers: that can be a private inbox.
"""

from collections.abc import Iterator
from operator import itemgetter
from typing import TYPE_CHECKING, Final

from broker_node.core import Broker, Measure, Page, Query, Server, broker_name
from broker_node.protocols.jetstream.streams.streams import Streams
from mq9.common.config.limits import SCAN_ROWS
from mq9.common.config.settings import is_local
from mq9.errors import StorageError
from mq9.monitor.queries import is_set

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

PUBLIC: Final = "mq9.public"  # the key in the metadata of a stream; its value is "true"
_ACCOUNT: Final = "$G"  # the name that nats-server gives to its default account
_SUMS: Final = ("streams", "consumers", "messages", "bytes", "memory", "storage")
# What a stream or a consumer counts of SCAN_ROWS, so that a slice takes about a millisecond.
_ROWS: Final = 25
_STREAM_CONFIG: Final = (
    "name",
    "subjects",
    "retention",
    "storage",
    "discard",
    "max_msgs",
    "max_bytes",
    "max_age",
)
_CONSUMER_CONFIG: Final = (
    "durable_name",
    "deliver_policy",
    "ack_policy",
    "ack_wait",
    "max_deliver",
    "max_ack_pending",
)


def served_streams(broker: Broker) -> list[Stream]:
    """The streams of all partitions."""
    return [
        stream
        for partition in broker.cluster.partitions()
        for stream in partition.parts[Streams].streams.values()
    ]


def consumer_metrics(broker: Broker) -> Iterator[Measure]:
    """The backlog of the durable consumers of the streams that this broker leads."""
    pending = unacked = lag_max = 0
    for stream in served_streams(broker):
        for consumer in stream.consumers.by_name.values():
            if consumer.config.durable_name:
                pending += consumer.backlog.count
                unacked += len(consumer.unacked.open)
                lag_max = max(lag_max, consumer.backlog.count + len(consumer.unacked.open))
    yield Measure(
        "mq9_consumer_pending_messages",
        "Messages of streams that wait for a durable consumer.",
        pending,
    )
    yield Measure(
        "mq9_consumer_unacked_messages",
        "Messages that durable consumers have delivered, without an ACK so far.",
        unacked,
    )
    yield Measure(
        "mq9_consumer_lag_max",
        "Pending and unacknowledged messages of the durable consumer that has most.",
        lag_max,
    )


def own_query(server: Server, query: Query) -> Query:
    """The parameters for `own_streams` of each broker.

    The broker with the monitoring port decides which names it shows.
    """
    settings = server.clients.settings
    policy = server.broker.access.policy
    has_tenants = policy is not None and bool(policy.tenants)
    needs_login = server.clients.auth.is_required or settings.tls_verify or has_tenants
    switches = {name: is_set(query, name) for name in ("streams", "consumers", "config")}
    switches["private"] = not needs_login and (settings.open or is_local(settings.monitor_host))
    return {name: str(int(is_on)) for name, is_on in switches.items()}


def own_streams(server: Server, query: Query) -> Page:
    """Return a row for each stream of this broker: its numbers, and `detail` if it is shown."""
    return {"rows": _rows(served_streams(server.broker), query, {"leader": broker_name(server)})}


def _rows(streams: list[Stream], query: Query, cluster: Page) -> Iterator[Page | None]:
    """Yield a row for each stream, and None where the broker's clients must run."""
    rows = 0
    for stream in streams:
        row = _row(stream, query, cluster)
        if row is None:
            continue
        rows += _ROWS
        if "detail" in row and is_set(query, "consumers"):
            found = row["detail"]["consumer_detail"] = []
            for name in sorted(stream.consumers.by_name):
                consumer = stream.consumers.by_name.get(name)
                # Both can end between two slices.
                if consumer is not None and not stream.is_closed:
                    found.append(
                        _shown(consumer.info(), query, _CONSUMER_CONFIG) | {"cluster": cluster}
                    )
                rows += _ROWS
                if rows >= SCAN_ROWS:
                    rows = 0
                    yield None
        yield row
        if rows >= SCAN_ROWS:
            rows = 0
            yield None


def _row(stream: Stream, query: Query, cluster: Page) -> Page | None:
    if stream.is_closed:
        return None
    try:
        info = stream.info()
    except StorageError:  # the next request for the corrupt stream reports it
        return None
    state = info["state"]
    place = "memory" if stream.config.storage == "memory" else "storage"
    row: Page = {
        "streams": 1,
        "consumers": state["consumer_count"],
        "messages": state["messages"],
        "bytes": state["bytes"],
    }
    row[place] = state["bytes"]
    is_named = is_set(query, "private") or stream.config.metadata.get(PUBLIC) == "true"
    if is_named and (is_set(query, "streams") or is_set(query, "consumers")):
        row["detail"] = {
            "name": stream.name,
            **_shown(info, query, _STREAM_CONFIG),
            "cluster": cluster,
        }
    return row


def _shown(info: Page, query: Query, config_fields: tuple[str, ...]) -> Page:
    """`info` without its configuration; with `config=true`, with these fields of it."""
    shown = {name: value for name, value in info.items() if name != "config"}
    if is_set(query, "config"):
        shown["config"] = {
            name: info["config"][name] for name in config_fields if name in info["config"]
        }
    return shown


def jsz(server: Server, query: Query, brokers: dict[str, Page | None]) -> Page:
    """The page from the results of `own_streams`, by the name of the broker.

    It has no `meta_cluster`: KEDA then uses this page, and does not search the leader among the
    other brokers.
    """
    rows = [row for page in brokers.values() if page for row in page["rows"]]
    sums = {name: sum(row.get(name, 0) for row in rows) for name in _SUMS}
    page: Page = {"server_id": server.server_id, **sums, "accounts": 1, "total": 1}
    has_streams = is_set(query, "streams") or is_set(query, "consumers")
    if has_streams or is_set(query, "accounts") or query.get("acc"):
        # mq9 has one set of streams, whatever account a tool asks for
        name = query.get("acc") or _ACCOUNT
        account: Page = {
            "name": name,
            "id": name,
            "memory": sums["memory"],
            "storage": sums["storage"],
        }
        if has_streams:
            account["stream_detail"] = sorted(
                (row["detail"] for row in rows if "detail" in row), key=itemgetter("name")
            )
            page["hidden_streams"] = len(rows) - len(account["stream_detail"])
        page["account_details"] = [account]
    return page | {"missing": sorted(name for name, each in brokers.items() if not each)}
