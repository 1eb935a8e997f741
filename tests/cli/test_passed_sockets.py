"""The workers of `mq9 server --workers` pass the socket of a plain NATS client to the one that has its mailbox."""

import asyncio
import itertools
import json
import re
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from tests.cli.conftest import COMMAND, environment
from tests.meta.cluster import until
from tests.support.ports import free_ports, prepare_cluster
from tests.support.process import Process
from tests.support.raw import RawClient

# each has a mailbox. The chance that the kernel gives all of them to the right worker is one in a
# million
CLIENTS = 20


def cluster_page(port: int) -> dict[str, Any]:
    with urlopen(f"http://127.0.0.1:{port}/varz", timeout=20) as page:
        cluster: dict[str, Any] = json.load(page)["cluster"]
        return cluster


async def all_lead(monitors: list[int]) -> bool:
    return all(cluster_page(port)["slots_served"] for port in monitors)


def proxied(port: int) -> RawClient:
    client = RawClient("127.0.0.1", port, read_info=False)
    client.send(b"PROXY TCP4 192.0.2.7 192.0.2.1 5000 4222\r\n")
    client.read_info()
    return client


def exchange(client: RawClient, box: bytes, number: int) -> None:
    assert client.call(b"$mq9.AI.MSG.SEND." + box, number) == {"error": "", "msg_id": number}
    [message] = client.call(b"$mq9.AI.MSG.FETCH." + box, {"group_name": "g"})["messages"]
    assert (message["msg_id"], message["deliveries"]) == (number, 1)
    assert client.call(b"$mq9.AI.MSG.ACK." + box, {"group_name": "g", "msg_id": number}) == {
        "error": ""
    }


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_no_request_is_forwarded_in_the_end(tmp_path: Path) -> None:
    data = tmp_path / "data"
    prepare_cluster(data, brokers=2, metas=1, is_shared=True)
    flags = [
        "--workers",
        "2",
        "--port",
        "0",
        "--monitor-port",
        str(free_ports(1)[0]),
        "--embedding",
        "none",
    ]
    flags += ["--proxy-networks", "127.0.0.1"]
    server = Process(
        [*COMMAND, "server", *flags, "--data-dir", str(data)],
        tmp_path / "log",
        environment(MQ9_TOKEN="s3cret"),
    )
    server.spawn()
    with ExitStack() as stack:
        stack.callback(server.stop)
        ready = re.search(r"ready nats://(\S+):(\d+)", server.read_line(60))
        assert ready is not None, server.log
        server.drain_output()
        monitors = [
            int(flags[5]),
            json.loads((data / "cluster.json").read_text())["brokers"]["broker2"]["monitor"],
        ]
        # earlier clients would move much later
        asyncio.run(until("both workers to lead", partial(all_lead, monitors), 60))
        clients = {
            b"box%d" % number: stack.enter_context(proxied(int(ready[2])))
            for number in range(CLIENTS)
        }
        for box, client in clients.items():
            client.connect(auth_token="s3cret", verbose=False)
            client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": box.decode()})
        numbers, forwarded, before = itertools.count(1), 0, -CLIENTS
        while forwarded - before >= CLIENTS:  # the workers send a few requests of their own
            number = next(numbers)
            for box, client in clients.items():
                # cheap requests, which change nothing
                client.send(b"PUB $mq9.AI.MSG.DONE.%b.none 0\r\n\r\n" % box * 40)
                exchange(client, box, number)
            before, forwarded = forwarded, sum(cluster_page(port)["forwarded"] for port in monitors)
        assert sum(cluster_page(port)["moved_connections"] for port in monitors) in range(
            1, CLIENTS + 1
        )
        with urlopen(f"http://127.0.0.1:{monitors[0]}/connz", timeout=20) as page:
            assert {each["ip"] for each in json.load(page)["connections"]} == {"192.0.2.7"}
    assert server.stop() == 0, server.log
