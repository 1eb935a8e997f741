"""`mq9 check`: probes for monitoring, with the output and the exit codes of Nagios plugins.

Each command measures values inside `_probe`, which prints one line, and exits with the worst
level: 0 ok, 1 warning, 2 critical, 3 unknown.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from time import perf_counter, time
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from broker_node.cli.clusters.cluster_session import ClusterSession
from broker_node.cli.diagnosis.top import MonitorSession
from mq9.cli.common import output
from mq9.cli.common.arguments import duration
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.cli.mailboxes.dlq import count_own_letters
from mq9.common.config.peer_status import NOT_DIALED
from mq9.errors import Mq9Error, RequestError, UnavailableError
from mq9.protocol.address import HIDDEN
from mq9.protocol.model_status import ModelState

if TYPE_CHECKING:
    from mq9 import Client

app = Verbs(
    help="Run health checks. The exit codes follow Nagios: 0 ok, 1 warning, 2 critical, 3 unknown."
)

OK: Final = 0
WARNING: Final = 1
CRITICAL: Final = 2
UNKNOWN: Final = 3
_LEVEL_NAMES: Final = ("OK", "WARNING", "CRITICAL", "UNKNOWN")


class _Result:
    """The result of a probe: all measured values, and the worst level."""

    def __init__(self, probe: str) -> None:
        self.probe = probe
        self.level = OK
        self.texts: list[str] = []
        self.values: dict[str, float] = {}
        self._performance: list[str] = []  # Each value as `name=value;warning;critical`.

    def measure(
        self,
        name: str,
        value: float,
        unit: str,
        warning: float | None = None,
        critical: float | None = None,
        *,
        is_capped: bool = False,
    ) -> None:
        """Add a value and compare it with its thresholds. None disables a threshold.

        `is_capped` says that the true value may be higher.
        """
        self.values[name] = value
        limits = ";".join("" if limit is None else f"{limit:g}" for limit in (warning, critical))
        self._performance.append(f"{name}={value:g}{unit};{limits}")
        text = f"{name} is {'at least ' if is_capped else ''}{value:g}{unit}"
        if critical is not None and value > critical:
            self.worsen(CRITICAL, text)
        elif warning is not None and value > warning:
            self.worsen(WARNING, text)

    def worsen(self, level: int, text: str) -> None:
        """Add a problem."""
        self.texts.append(text)
        self.level = max(self.level, level)

    def fail(self, level: int, text: str) -> None:
        """Record that the probe could not measure anything."""
        self.level = level
        self.texts = [text]

    def print(self, *, as_json: bool) -> None:
        text = ", ".join(self.texts) or "everything is within its limits"
        if as_json:
            output.json_line(
                {
                    "probe": self.probe,
                    "status": _LEVEL_NAMES[self.level],
                    "text": text,
                    "values": self.values,
                }
            )
        else:
            performance = f" | {' '.join(self._performance)}" if self._performance else ""
            output.line(f"{self.probe} {_LEVEL_NAMES[self.level]}: {text}{performance}")


@contextmanager
def _probe(session: Session | ClusterSession | MonitorSession, name: str) -> Iterator[_Result]:
    """Print the result and exit with its level.

    An unavailable server is critical; a wrong request is unknown.
    """
    result = _Result(name)
    try:
        yield result
    except RequestError as failure:
        result.fail(CRITICAL if failure.code == "MAILBOX_NOT_FOUND" else UNKNOWN, str(failure))
    except Mq9Error as failure:
        result.fail(CRITICAL, str(failure))
    result.print(as_json=session.json)
    sys.exit(result.level)


def _threshold(text: str) -> Any:
    return option(type=click.IntRange(0), help=text)


@command(app, "connection")
async def connection(
    session: Session,
    warn: Annotated[
        float | None, option(type=duration, help="Warning above this round-trip time.")
    ] = None,
    crit: Annotated[
        float | None, option(type=duration, help="Critical above this round-trip time.")
    ] = None,
    warn_certificate: Annotated[
        float | None,
        option(type=duration, help="Warning if the broker's certificate expires within this time."),
    ] = None,
) -> None:
    """Connect, and measure the round-trip time of one request."""
    with _probe(session, "connection") as result:
        start_s = perf_counter()
        async with session.client() as client:
            connected_s = perf_counter()
            await client.mailbox_list(limit=1)
            result.measure("rtt", perf_counter() - connected_s, "s", warn, crit)
            result.measure("connect", connected_s - start_s, "s")
            _check_certificate(result, client.certificate_end_s, warn_certificate)


def _check_certificate(result: _Result, end_s: float | None, warn_s: float | None) -> None:
    """Measure how long the broker's certificate is still valid, and warn below `warn_s`."""
    if end_s is None:
        if warn_s is not None:
            result.fail(UNKNOWN, "this connection has no certificate")
        return
    left_s = end_s - time()
    result.measure("certificate", left_s, "s")
    if warn_s is not None and left_s < warn_s:
        result.worsen(WARNING, f"the certificate of the broker ends in {left_s / 86400:.1f} days")


@command(app, "server")
def server(
    session: MonitorSession,
    warn_remote: Annotated[
        bool, option(help="Warning if a peer has no link, or a model service is down.")
    ] = False,
) -> None:
    """Read the monitoring pages: critical if a broker does not reply, cannot serve its clients, or
    has a full disk, or if messages need a guard that is down; warning if a disk, a mailbox or a
    quota is almost full.

    It also names a peer without a link, and the state of each model service.
    """
    with _probe(session, "server") as result:
        urls = session.brokers
        almost_full: dict[str, int] = {}  # The brokers of a cluster report the same ones.
        unlinked: dict[str, int] = {}
        models: dict[str, int] = {}
        outages: set[str] = set()
        for url in urls:
            try:
                health = session.page(url, "/healthz")
                # A broker that is starting has no other page.
                backlog = {} if health.get("error") else session.page(url, "/backlogz")
            except UnavailableError as failure:  # The other brokers can have problems too.
                result.worsen(CRITICAL, failure.text)
                continue
            almost_full |= _almost_full(backlog)
            models |= _model_services(backlog)
            for broker in backlog.get("brokers", ()):
                outages.update(broker.get("policy_outages", ()))
            unlinked |= _unlinked_peers(backlog)
            problem = health.get("error") or health.get("warning")
            if problem:
                result.worsen(CRITICAL, f"{url}: {problem}")
            elif backlog.get("disk_almost_full"):
                result.worsen(WARNING, f"{url}: the disk is almost full of data that must stay")
        for text in sorted(outages):
            result.worsen(CRITICAL, text)
        for name, percent in almost_full.items():
            result.worsen(WARNING, f"{name} is {percent} % full")
        for text, level in (unlinked | models).items():
            # A peer can be offline by design, and a restart of this broker repairs neither.
            result.worsen(level if warn_remote else OK, text)
        result.measure("brokers", len(urls), "")


def _model_services(backlog: dict[str, Any]) -> dict[str, int]:
    """Return a text and its level for each model service."""
    levels = {}
    for broker in backlog.get("brokers", ()):
        for each in broker.get("model_services", ()):
            text = f"the {each['role']} service {each['name']!r} is {each['state']}"
            if each["last_error"]:
                text += f" (last error: {each['last_error']})"
            levels[text] = WARNING if each["state"] == ModelState.DOWN else OK
    return levels


def _unlinked_peers(backlog: dict[str, Any]) -> dict[str, int]:
    """Return a text and its level for each peer that no broker reaches."""
    levels = {}
    for each in backlog.get("other_clusters", ()):
        if each["connected"]:
            continue
        # A peer can be configured long before it exists, which is no outage.
        has_never_dialed = each["problem"] == NOT_DIALED and not each["release"]
        is_unused = has_never_dialed and not each["waiting_messages"]
        text = f"there is no link to the cluster {each['name']} ({each['problem']})"
        levels[text] = OK if is_unused else WARNING
    return levels


def _almost_full(backlog: dict[str, Any]) -> dict[str, int]:
    """Return the percentage of each quota and mailbox that is almost full, by its name."""
    found = backlog.get("almost_full", {})
    percents: dict[str, int] = {}
    for each in found.get("quotas", ()):
        # With tenants, the owner needs a login.
        name = "a quota" if each["owner"] == HIDDEN else f"the quota of the {each['owner']}"
        percents[name] = max(each["percent"], percents.get(name, 0))
    for each in found.get("mailboxes", ()):
        is_hidden = each["mail_address"] == HIDDEN
        address = f"$mailboxes.{each['id']}" if is_hidden else each["mail_address"]
        percents[f"mailbox {address}"] = each["percent"]
    return percents


@command(app, "mailbox")
async def mailbox(
    session: Session,
    address: Annotated[str, argument("Mailbox address.")],
    group: Annotated[
        str | None,
        option("--group", "-g", help="Check the lag of this group; default: the largest lag."),
    ] = None,
    warn_messages: Annotated[
        int | None, _threshold("Warning above this number of stored messages.")
    ] = None,
    crit_messages: Annotated[
        int | None, _threshold("Critical above this number of stored messages.")
    ] = None,
    warn_lag: Annotated[
        int | None, _threshold("Warning above this number of unacknowledged messages in a group.")
    ] = None,
    crit_lag: Annotated[
        int | None, _threshold("Critical above this number of unacknowledged messages in a group.")
    ] = None,
) -> None:
    """Check the size and the consumer lag of a mailbox; warning if it keeps dead letters."""
    with _probe(session, "mailbox") as result:
        thresholds = [each for each in (warn_lag, crit_lag) if each is not None]
        async with session.client() as client:
            info = await client.mailbox_info(address)
            groups = [each for each in info.groups if group in (None, each.name)]
            lag = max((each.lag for each in groups), default=0)
            is_capped = any(each.is_lag_capped for each in groups)
            letters = await count_own_letters(client, info.mail_address)
            if is_capped and thresholds:
                lag, is_capped = await _count_lag(client, address, group, max(thresholds) + 1)
        result.measure("messages", info.messages, "", warn_messages, crit_messages)
        result.measure("bytes", info.bytes, "B")
        if letters:  # They have left the lag, although nobody has processed them.
            result.measure("dead_letters", letters, "", 0)
        if group is not None and not groups:
            result.fail(UNKNOWN, f"mailbox {address} has no group {group}")
        elif groups:
            result.measure("lag", lag, "", warn_lag, crit_lag, is_capped=is_capped)


async def _count_lag(
    client: Client, address: str, group: str | None, limit: int
) -> tuple[int, bool]:
    """Return the largest lag, counted up to `limit`, and whether it may be higher."""
    reply = await client.command("MAILBOX.INFO", address, fields={"lag_limit": limit})
    groups = [each for each in reply["groups"] if group in (None, each["name"])]
    is_capped = any("lag_capped" in each for each in groups)
    return max((each["lag"] for each in groups), default=0), is_capped


@command(app, "cluster")
async def cluster(session: ClusterSession) -> None:
    """Check a cluster: critical if slots accept or confirm no messages, a disk is full, or
    messages need a guard that is down; warning if a broker, a replica, a link or a meta node is
    missing, if a disk hangs, if a job makes no progress, if a clock is wrong, or if a process is
    too old for an upgrade.

    It also names a slow broker.
    """
    # These modules need gRPC.
    from broker_node.cli.clusters.cluster_status import UNREACHABLE, ClusterStatus  # noqa: PLC0415
    from meta_service.api.jobs import stalled  # noqa: PLC0415
    from meta_service.api.missing_brokers import rebuild_text  # noqa: PLC0415
    from meta_service.api.slow_brokers import slow_text  # noqa: PLC0415

    with _probe(session, "cluster") as result:
        status = await ClusterStatus.read(session)
        result.measure("not_writable", len(status.summary.not_writable), "", critical=0)
        result.measure("without_primary", len(status.summary.without_primary), "", critical=0)
        result.measure("under_replicated", status.lagging_slots, "", warning=0)
        result.measure("fenced", status.fenced, "", warning=0)
        unreachable = sum(node["role"] == UNREACHABLE for node in status.meta_nodes)
        result.measure("meta_unreachable", unreachable, "", warning=0)
        result.measure("wrong_clocks", len(status.wrong_clocks), "", warning=0)
        result.measure("full_disks", len(status.full_disks), "", critical=0)
        result.measure("stalled_jobs", len(stalled(status.jobs)), "", warning=0)
        result.measure("brokers", len(status.storing) - status.fenced, "")
        result.measure("cuts", len(status.cuts), "")
        result.measure("unlinked", len(status.unlinked), "")
        result.measure("stalled_slots", status.stalled_slots, "", critical=0)
        result.measure("slow_brokers", len(status.slow_brokers), "")
        for outage in status.policy_outages:
            result.worsen(CRITICAL, outage)
        if obstacle := status.upgrade_obstacle:
            result.worsen(WARNING, obstacle)  # so that a rollout ends before it stops a broker
        for slow in status.slow_brokers:
            # A broker that is only slow has all data, so it must not stop a rollout.
            result.worsen(WARNING if slow.is_hung else OK, slow_text(slow))
        for broker in status.missing_brokers:
            result.worsen(WARNING, rebuild_text(broker))
        for problem in status.link_problems():
            result.worsen(WARNING, problem)
        if strays := status.stray_meta_nodes():
            result.worsen(WARNING, strays)
