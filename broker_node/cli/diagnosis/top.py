"""`mq9 top`: shows the load of brokers and their largest mailboxes.

It reads the monitoring pages, so it needs no credentials and works while the broker rejects
clients. If the broker has tenants, the pages have names only with a login (monitor_login.py).

With the data directory, it asks for the names of mailboxes as the operator.
"""

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from time import monotonic
from typing import Annotated, Any, Final

import click

from mq9.cli.common import output
from mq9.cli.common.arguments import duration
from mq9.cli.common.command import Json, Server, Session, command
from mq9.cli.common.parameters import connection_option, empty_by_default, option
from mq9.errors import Mq9Error, error
from mq9.monitor.queries import NAMES_HIDDEN
from mq9.protocol.address import HIDDEN

app = click.Group()

# The list of mailboxes reads all of them, so it may take only this share of a broker's time.
LIST_TIME_SHARE: Final = 0.1
DEFAULT_URL: Final = "http://127.0.0.1:8222"
SERVER_DIRECTORY: Final = "mq9-data"  # the default of `mq9 server`
NAMES_TIMEOUT_S: Final = 1.0
# Fields of /varz: counters that are shown per second, and values that are shown as they are.
RATES: Final = ("in_msgs", "out_msgs", "in_bytes", "out_bytes")
PRESENT: Final = ("uptime", "connections", "mem", "cpu")
CLEAR: Final = "\033[H\033[2J"  # It clears the terminal.


@dataclass(frozen=True, slots=True, kw_only=True)
class MonitorSession:
    """The options of a command that reads monitoring pages."""

    server: Server = ""
    monitor: Annotated[
        str,
        connection_option(
            env="MQ9_MONITOR",
            help="Monitoring URLs, comma-separated; default: that of --server.",
            callback=empty_by_default,
        ),
    ] = DEFAULT_URL
    data_dir: Annotated[
        str,
        connection_option(
            env="MQ9_CLUSTER_DIR",
            help="Directory of `mq9 cluster up` or `mq9 server` on this machine.",
        ),
    ] = ""
    timeout: Annotated[
        float, connection_option(env="MQ9_TIMEOUT", type=duration, help="Request timeout.")
    ] = 5.0
    json: Json = False

    @property
    def brokers(self) -> dict[str, Path | None]:
        """The monitoring URL of each broker, and its data directory if it is known.

        --data-dir and --monitor take precedence over --server.
        """
        known = self._without_server()
        if not self.server or self.monitor or self.data_dir:
            return known
        from mq9.cli.common.other_ports import endpoints  # noqa: PLC0415  # --help does not need it

        found: dict[str, Path | None] = {}
        for broker in endpoints(self.server):
            try:
                url = broker.monitor(self.timeout)
            except Mq9Error:
                url = str(broker)  # `page` asks again, and reports the failure.
            if url in known:
                found |= known  # One broker of a local cluster stands for all of them.
            else:
                found[url] = None
        return found

    def _local_directory(self) -> str:
        """Return --data-dir, or else the default directory of a local cluster or server."""
        from mq9.access.operator_key import monitor_of  # noqa: PLC0415  # --help does not need it

        names_other_broker = self.monitor not in ("", DEFAULT_URL)
        if self.data_dir or names_other_broker or os.name != "posix":
            return self.data_dir
        from broker_node.maintenance.cluster_files import running_here  # noqa: PLC0415  # needs a Unix system

        if cluster_directory := running_here():
            return cluster_directory
        return SERVER_DIRECTORY if monitor_of(Path(SERVER_DIRECTORY)) == DEFAULT_URL else ""

    def _without_server(self) -> dict[str, Path | None]:
        """Return what `brokers` would be without --server."""
        from mq9.access.operator_key import monitor_of  # noqa: PLC0415  # as above

        directory = self._local_directory()
        if not directory:
            urls = [url.strip() for url in (self.monitor or DEFAULT_URL).split(",")]
            return dict.fromkeys(url.rstrip("/") for url in urls if url)
        from broker_node.maintenance.cluster_files import HOST, load  # noqa: PLC0415  # as above

        root = Path(directory)
        if url := monitor_of(root):
            return {url: root}
        return {
            f"http://{HOST}:{ports['monitor']}": root / name
            for name, ports in load(root).brokers.items()
        }

    def page(self, url: str, path: str) -> dict[str, Any]:
        """Read one monitoring page. Raises UNAVAILABLE if the broker does not answer."""
        if not url.startswith(("http://", "https://")):
            if self.monitor:
                raise error(
                    "INVALID_REQUEST", reason=f"{url} is not a URL like http://127.0.0.1:8222"
                )
            from mq9.cli.common.other_ports import endpoints  # noqa: PLC0415  # --help does not need it

            url = endpoints(url)[0].monitor(self.timeout)
        page = self._read(url, path)
        if not page.get(NAMES_HIDDEN):
            return page
        from broker_node.cli.diagnosis.monitor_login import authorization  # noqa: PLC0415  # as above

        with suppress(Mq9Error):  # The numbers are right without a login too.
            if login := authorization(url, os.environ):
                return self._read(url, path, login)
        return page

    def _read(self, url: str, path: str, login: str = "") -> dict[str, Any]:
        import json  # noqa: PLC0415  # --help does not need it, nor the next imports
        import urllib.error  # noqa: PLC0415
        import urllib.request  # noqa: PLC0415

        # Like every connection to a broker, this one ignores `http_proxy`.
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            request = urllib.request.Request(url + path)  # noqa: S310  # `page` checks the scheme
            if login:
                request.add_unredirected_header("Authorization", login)
            try:
                reply = direct.open(request, timeout=self.timeout)
            except urllib.error.HTTPError as failure:
                if failure.code != 503:  # /healthz has this status if the broker has a problem.
                    failure.close()
                    raise error("UNAVAILABLE", reason=f"{url}{path} replied {failure}") from None
                reply = failure
            with reply:
                page: dict[str, Any] = json.load(reply)
        except (OSError, ValueError) as failure:
            reason = f"no monitoring pages at {url}: {getattr(failure, 'reason', failure)}; see --monitor"
            raise error("UNAVAILABLE", reason=reason) from None
        return page


class _Broker:
    """The newest pages of one broker, and the rates since the pages before."""

    def __init__(
        self, session: MonitorSession, url: str, data_dir: Path | None, sort: str, limit: int
    ) -> None:
        self._session = session
        self._url = url
        self._data_dir = data_dir
        self._names: dict[str, str] = {}  # The addresses of the listed private mailboxes, by id.
        self._list_path = f"/mailz?sort={sort}&limit={limit}"
        self._name = url if self._data_dir is None else self._data_dir.name
        self._page: dict[str, Any] = {}  # The latest /varz.
        self._read_s = 0.0  # When it was read.
        self._next_list_s = 0.0  # When the mailboxes may be listed again.
        self.failure: Mq9Error | None = None
        self.mailboxes: list[dict[str, Any]] = []

    def read(self) -> dict[str, Any]:
        """The present state: name, health, and rates per second (None at the first call).

        If the broker does not reply, `failure` is the reason, and the other values are None.
        """
        self.failure = None
        try:
            return self._read()
        except Mq9Error as failure:
            self.failure = failure
            self._page = {}
            self.mailboxes = []  # Other brokers take them over.
            self._next_list_s = 0.0
            unknown = dict.fromkeys([*PRESENT, *(f"{name}_s" for name in RATES)])
            return {"broker": self._name, "status": failure.text, **unknown}

    def _read(self) -> dict[str, Any]:
        page = self._session.page(self._url, "/varz")
        now_s = monotonic()
        if "starting" in page:
            raise error("UNAVAILABLE", reason=f"starting: {page['starting']}")
        health = self._session.page(self._url, "/healthz")
        before = self._page
        passed_s = now_s - self._read_s
        self._page = page
        self._read_s = now_s
        has_name = page["server_name"] != page["server_id"]
        if has_name:
            self._name = page["server_name"]
        else:
            self._name = page.get("cluster", {}).get("node") or self._url
        if now_s >= self._next_list_s:
            self._list_mailboxes(page["port"])
            list_s = monotonic() - now_s
            self._next_list_s = now_s + list_s / LIST_TIME_SHARE
        rates = {
            f"{name}_s": round((page[name] - before[name]) / passed_s, 1) if before else None
            for name in RATES
        }
        present = {name: page[name] for name in PRESENT}
        return {
            "broker": self._name,
            "status": health.get("error", health.get("warning", "ok")),
            **present,
            **rates,
        }

    def _list_mailboxes(self, port: int) -> None:
        """Update `mailboxes`. `port` is the broker's port for clients."""
        rows = self._session.page(self._url, self._list_path)["mailboxes"]
        self._find_names([row["id"] for row in rows if row["mail_address"] == HIDDEN], port)
        self.mailboxes = []
        for row in rows:
            address = self._names.get(row["id"], row["mail_address"])
            self.mailboxes.append({"broker": self._name, **row, "mail_address": address})

    def _find_names(self, ids: Sequence[str], port: int) -> None:
        """Ask for the addresses that the monitoring pages hide.

        If this fails, the list shows the ids.
        """
        self._names = {each: self._names[each] for each in ids if each in self._names}
        unknown = [each for each in ids if each not in self._names]
        if self._data_dir is not None and unknown:
            import asyncio  # noqa: PLC0415  # --help does not need it

            with suppress(Mq9Error, OSError):
                asyncio.run(self._ask_names(unknown, port, self._data_dir))

    async def _ask_names(self, ids: Sequence[str], port: int, data_dir: Path) -> None:
        from mq9.access.operator_key import read_or_create  # noqa: PLC0415  # --help needs none
        from mq9.cli.common.operator_login import operator_token  # noqa: PLC0415
        from mq9.client.client import Client  # noqa: PLC0415

        read_or_create(data_dir)  # The token would create no key for a protected broker.
        roots = (data_dir, data_dir.parent)  # Any worker can get the connection.
        session = Session(server=f"nats://127.0.0.1:{port}", timeout=NAMES_TIMEOUT_S)
        options = session.connect_options()
        options["token"] = operator_token(roots)
        async with Client(session.server, timeout_s=session.timeout, **options) as client:
            for each in ids:
                self._names[each] = (await client.mailbox_info(f"$mailboxes.{each}")).mail_address


@command(app, "top")
def top(
    session: MonitorSession,
    sort: Annotated[
        str, option(type=click.Choice(["bytes", "messages"]), help="Sort order of the mailboxes.")
    ] = "bytes",
    limit: Annotated[
        int, option("--limit", "-n", type=click.IntRange(1, 100), help="Number of mailboxes.")
    ] = 15,
    interval: Annotated[
        float, option(type=click.FloatRange(0.1), help="Seconds between updates.")
    ] = 2.0,
    count: Annotated[
        int | None,
        option(type=click.IntRange(1), help="Exit after this many updates; in a pipe: 1."),
    ] = None,
) -> None:
    """Show the load of brokers and their largest mailboxes until Ctrl-C."""
    from time import sleep  # noqa: PLC0415  # a command without an event loop

    brokers = [
        _Broker(session, url, data_dir, sort, limit) for url, data_dir in session.brokers.items()
    ]
    is_live = sys.stdout.isatty() and not session.json
    if count is None and not is_live:
        count = 1
    updates = 0
    while True:
        states = [broker.read() for broker in brokers]
        failures = [broker.failure for broker in brokers if broker.failure is not None]
        if len(failures) == len(brokers):
            raise failures[0]
        rows = [row for broker in brokers for row in broker.mailboxes]
        rows = sorted(rows, key=lambda row: -row[sort])[:limit]
        if session.json:
            output.json_line(
                {"brokers": states, "mailboxes": rows, **output.partial(bool(failures))}
            )
        else:
            if is_live:
                sys.stdout.write(CLEAR)
            _print(states, rows)
            sys.stdout.flush()
        updates += 1
        if updates == count:
            return
        sleep(interval)


def _text(value: Any, write: Callable[[Any], str] = str) -> str:
    return "-" if value is None else write(value)


def _print(states: Sequence[dict[str, Any]], mailboxes: Sequence[dict[str, Any]]) -> None:
    columns = (
        "BROKER",
        "STATUS",
        "UPTIME",
        "CLIENTS",
        "MEMORY",
        "CPU %",
        "IN/S",
        "OUT/S",
        "BYTES IN/S",
        "BYTES OUT/S",
    )
    output.table(columns, [_broker_row(state) for state in states])
    output.line("")
    output.table(
        ("MAILBOX", "MESSAGES", "SIZE", "LARGEST LAG", "OLDEST", "BROKER"),
        [_mailbox_row(mailbox) for mailbox in mailboxes],
    )


def _broker_row(state: dict[str, Any]) -> tuple[object, ...]:
    count_text = "{:,.0f}".format
    return (
        state["broker"],
        state["status"] if state["status"] == "ok" else output.Problem(state["status"]),
        _text(state["uptime"]),
        _text(state["connections"]),
        _text(state["mem"], output.size_text),
        _text(state["cpu"]),
        _text(state["in_msgs_s"], count_text),
        _text(state["out_msgs_s"], count_text),
        _text(state["in_bytes_s"], output.size_text),
        _text(state["out_bytes_s"], output.size_text),
    )


def _mailbox_row(mailbox: dict[str, Any]) -> tuple[object, ...]:
    is_hidden = mailbox["mail_address"] == HIDDEN
    largest_lag = max((group["lag"] for group in mailbox["groups"]), default=None)
    return (
        f"id {mailbox['id']}" if is_hidden else mailbox["mail_address"],
        mailbox["messages"],
        output.size_text(mailbox["bytes"]),
        _text(largest_lag, output.lag_text),
        output.duration_text(mailbox["oldest_age_s"]),
        mailbox["broker"],
    )
