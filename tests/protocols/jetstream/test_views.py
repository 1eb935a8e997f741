"""Streams as operators and their tools see them: /jsz and the command line."""

import json
import urllib.request
from typing import Any

import pytest

from mq9.cli.common import exits
from tests.cli.conftest import Cli
from tests.conftest import MakeServer
from tests.protocols.jetstream.sample_stream import fill
from tests.support.server import ServerProcess

KEDA = "/jsz?acc=%24G&config=true&consumers=true"  # the request of its scaler


def _page(server: ServerProcess, path: str) -> Any:
    with urllib.request.urlopen(server.monitor_url + path, timeout=30) as reply:  # noqa: S310  # our own server
        return json.load(reply)


def test_keda_reads_the_numbers_of_a_stream(start_server: MakeServer) -> None:
    server = start_server(monitor_port=0)
    fill(server.raw(), "ORDERS")
    page = _page(server, KEDA)
    [account] = page["account_details"]
    [stream] = account["stream_detail"]
    [consumer] = stream["consumer_detail"]
    assert (account["id"], stream["name"], stream["config"]["subjects"]) == (
        "$G",
        "ORDERS",
        ["ORDERS.>"],
    )
    assert (stream["state"]["messages"], stream["state"]["last_seq"]) == (3, 3)
    assert (consumer["name"], consumer["num_pending"], consumer["num_ack_pending"]) == (
        "workers",
        3,
        0,
    )
    assert consumer["cluster"]["leader"], (
        "without it, KEDA keeps the numbers of a consumer that has gone"
    )
    assert "secret" not in json.dumps(page)
    assert _page(server, "/jsz?acc=APP")["account_details"][0]["name"] == "APP"
    sums = _page(server, "/jsz")
    assert (sums["streams"], sums["consumers"], sums["messages"], "account_details" in sums) == (
        1,
        1,
        3,
        False,
    )
    with urllib.request.urlopen(server.monitor_url + "/metrics", timeout=30) as reply:  # noqa: S310  # our own server
        metrics = [
            line for line in reply.read().decode().splitlines() if line.startswith("mq9_consumer_")
        ]
    assert metrics == [
        "mq9_consumer_pending_messages 3.0",
        "mq9_consumer_unacked_messages 0.0",
        "mq9_consumer_lag_max 3.0",
    ]


def test_protected_broker_names_only_public_streams(start_server: MakeServer) -> None:
    server = start_server(monitor_port=0, token="a token")
    client = server.raw(auth_token="a token")
    fill(client, "SALARIES")
    fill(client, "JOBS", metadata={"mq9.public": "true"})
    page = _page(server, KEDA + "&private=1")
    assert [each["name"] for each in page["account_details"][0]["stream_detail"]] == ["JOBS"]
    assert (page["streams"], page["hidden_streams"]) == (2, 1)
    for path in (KEDA, "/mailz", "/backlogz", "/subsz?subs=1"):
        assert "SALARIES" not in json.dumps(_page(server, path))


@pytest.mark.slow
def test_commands_show_and_remove_streams(shared_server: ServerProcess) -> None:
    cli = Cli(shared_server.url)
    fill(shared_server.raw(), "KV_shown")
    [row] = [
        line.split("\t") for line in cli.ok("stream", "ls").lines if line.startswith("KV_shown")
    ]
    assert (row[1], row[3:]) == ("3", ["1", "KV_shown.>"])
    [bucket] = [
        each for each in cli.ok("bucket", "ls", "--json").json["buckets"] if each["name"] == "shown"
    ]
    assert (bucket["kind"], bucket["messages"], bucket["stream"]) == ("key-value", 3, "KV_shown")
    assert cli.ok("stream", "info", "$js.KV_shown").lines[-1] == "workers\t3\t0\t0"
    assert "is not the name of a stream" in cli("stream", "rm", "KV_shown.>").err
    cli.ok("stream", "rm", "KV_shown")
    missing = cli("stream", "info", "KV_shown")
    assert (missing.code, "stream KV_shown does not exist" in missing.err) == (
        exits.NOT_FOUND,
        True,
    )
