"""Commands print all pages of a list, or say that they have stopped."""

from __future__ import annotations

import json

import pytest

import mq9
from mq9.limits import FETCH_BYTES_MAX
from mq9.testing.server import MemoryServer
from tests.cli.conftest import Cli


def test_query_says_where_it_has_stopped(cli: Cli, box: str) -> None:
    for text in "ab":
        cli.ok("send", box, text)
    first = cli("query", box, "--raw", "-n", "1")
    assert (first.code, first.out) == (0, "a\n")
    assert "--from-id 2" in first.err
    last = cli("query", box, "--raw", "-n", "1", "--from-id", "2")
    assert (last.out, last.err) == ("b\n", "")


@pytest.mark.slow
def test_large_messages_that_fell_due_together(cli: Cli) -> None:
    with MemoryServer() as server, mq9.connect_sync(server.url) as client:
        box = client.mailbox_create("reports")
        for priority in ["normal"] * 19 + ["urgent"]:
            client.send(box, b"x" * (FETCH_BYTES_MAX // 8), delay_s=600, priority=priority)
        server.advance(700)
        ids = [message.msg_id for _, message in zip(range(20), client.watch(box), strict=False)]
        assert ids == list(range(1, 21))
        assert [message.msg_id for message in client.query_all(box)] == ids
        for command in (("mailbox", "export"), ("query", "--json")):
            lines = cli.ok(*command, box, "-s", server.url).lines
            assert [json.loads(line)["msg_id"] for line in lines] == ids
