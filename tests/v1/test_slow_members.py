"""Members that stop reading keep the messages that were sent to them. Other members get the rest."""

import json
import socket
import struct
import time
import urllib.request
from typing import Any

import pytest

from broker_node.clients.connection import TCP_NOTSENT_LOWAT
from mq9.common.config.limits import PUSH_WINDOW_BYTES
from tests.support.raw import RawClient
from tests.support.server import ServerProcess
from tests.v1.mail import difference, fill, make, member, numbers, read, read_all, read_to_end

COUNT = 400
# all messages together are several times larger than the kernel's buffers of one connection
SIZE_BYTES = 64 * 1024
# in the buffers of a member's connection: a window, data in transit, unread data
KERNEL_BYTES_MAX = 4 * PUSH_WINDOW_BYTES
ALL = list(range(1, COUNT + 1))
TIMEOUT_S = 30.0

# SO_LINGER: close the connection like a killed process with unread data
RESET_AT_CLOSE = struct.pack("ii", 1, 0)


def unclaimed(client: RawClient, box: str) -> int:
    """Messages that the group has not claimed for any member."""
    [group] = client.call(b"$mq9.AI.MAILBOX.INFO." + box.encode())["groups"]
    return int(group["lag"]) - int(group["unacked"])


def connection(server: ServerProcess, client: RawClient) -> dict[str, Any] | None:
    """The connection in the monitor of its server process, or None after its end."""
    for url in server.monitor_urls:
        with urllib.request.urlopen(url + "/connz?limit=1000", timeout=TIMEOUT_S) as response:  # noqa: S310  # our own server
            page = json.load(response)
        if page["server_id"] == client.info["server_id"]:
            return next(
                (row for row in page["connections"] if row["cid"] == client.info["client_id"]), None
            )
    return None


def wait_for_end(server: ServerProcess, client: RawClient) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while connection(server, client) is not None:
        assert time.monotonic() < deadline, "the server keeps the connection"


def share_with_a_stalled_member(
    server: ServerProcess, box: str
) -> tuple[RawClient, RawClient, list[int]]:
    """Fill a mailbox for a group with a member that does not read, and one that does.

    Returns both members and the messages of the second one, when the group has claimed every message.
    """
    stalled, _ = member(server, box, b"workers", is_slow=True)
    stalled.flush()
    busy, _ = member(server, box, b"workers")
    other = server.raw()
    received: list[int] = []
    for first in range(0, COUNT, 20):
        fill(server, box, ALL[first : first + 20], SIZE_BYTES)
        received += numbers(busy.flush())
    while unclaimed(other, box):
        received += numbers(busy.flush())
    # This commit follows the commit of the last acknowledgement.
    other.call(
        b"$mq9.AI.MAILBOX.REMOVE."
        + str(other.call(b"$mq9.AI.MAILBOX.CREATE")["mail_address"]).encode()
    )
    return stalled, busy, received + numbers(busy.flush())


@pytest.mark.slow
def test_stalled_member_keeps_only_its_own_messages(shared_server: ServerProcess, box: str) -> None:
    stalled, busy, received = share_with_a_stalled_member(shared_server, box)
    assert len(received) > COUNT / 2
    kept = read(stalled, COUNT - len(received))
    assert difference(ALL, received + kept) == ([], [])
    assert busy.flush() == stalled.flush() == []


@pytest.mark.slow
@pytest.mark.server(write_deadline_s=1, monitor_port=0)
def test_messages_of_a_disconnected_member_go_to_others(server: ServerProcess) -> None:
    """The server closes a socket that accepts nothing for too long. Its buffers can still be read."""
    make(server, "slow.deadline")
    stalled, busy, received = share_with_a_stalled_member(server, "slow.deadline")
    wait_for_end(server, stalled)
    fill(server, "slow.deadline", [COUNT + 1], SIZE_BYTES)
    kept = read_to_end(stalled)
    assert kept
    assert difference([*ALL, COUNT + 1], received + list(read_all(busy, COUNT + 1)) + kept) == (
        [],
        [],
    )


@pytest.mark.slow
def test_messages_of_a_stalled_member_survive_a_stop(server: ServerProcess) -> None:
    """Messages in the server's queue for the connection counted as delivered, and were lost."""
    make(server, "slow.stop")
    stalled, busy, received = share_with_a_stalled_member(server, "slow.stop")
    server.stop()
    # the second one may have been connected for longer
    received += read_to_end(stalled) + read_to_end(busy)
    server.close_clients()
    server.start()
    fill(server, "slow.stop", [COUNT + 1], SIZE_BYTES)
    received += read_all(member(server, "slow.stop", b"workers")[0], COUNT + 1)
    assert difference([*ALL, COUNT + 1], received) == ([], [])


@pytest.mark.slow
@pytest.mark.skipif(TCP_NOTSENT_LOWAT is None, reason="this kernel has no limit for unsent data")
def test_killed_member_loses_only_what_its_kernel_has(
    shared_server: ServerProcess, box: str
) -> None:
    stalled, busy, received = share_with_a_stalled_member(shared_server, box)
    stalled.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_AT_CLOSE)
    stalled.close()
    wait_for_end(shared_server, stalled)
    fill(shared_server, box, [COUNT + 1], SIZE_BYTES)
    later = list(read_all(busy, COUNT + 1))
    assert len(later) > 1
    lost, repeated = difference(ALL, received + later)
    assert repeated == []
    assert len(lost) * SIZE_BYTES <= KERNEL_BYTES_MAX


@pytest.mark.slow
def test_stalled_plain_subscriber_uses_one_window(shared_server: ServerProcess, box: str) -> None:
    """It gets all messages when it reads again."""
    fill(shared_server, box, ALL, SIZE_BYTES)
    stalled, _ = member(shared_server, box, is_slow=True)
    assert stalled.next_frame().verb == b"HMSG"  # the first message; the server is sending the rest
    fill(shared_server, box, [COUNT + 1], SIZE_BYTES)
    row = connection(shared_server, stalled)
    assert row is not None
    assert row["pending_bytes"] <= 2 * (PUSH_WINDOW_BYTES + SIZE_BYTES)
    assert list(read_all(stalled, COUNT + 1)) == [*ALL[1:], COUNT + 1]
