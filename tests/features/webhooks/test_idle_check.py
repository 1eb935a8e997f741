"""The check that runs after every test (tests/support/idle.py) finds a call that has not ended, in another process."""

import socket
from pathlib import Path

from tests.broker.leaks import found
from tests.support.idle import IDLE, LIMIT_S
from tests.support.process import watched_pids
from tests.support.server import HOST, ServerProcess


def test_what_a_process_holds_is_found(tmp_path: Path) -> None:
    """A webhook waits for a receiver that never replies."""
    with socket.create_server((HOST, 0)) as receiver:
        server = ServerProcess(tmp_path, webhook_networks="localhost", embedding="none").start()
        client = server.raw()
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "box"})
        client.call(
            b"$mq9.AI.WEBHOOK.SET.box", {"url": f"http://{HOST}:{receiver.getsockname()[1]}/"}
        )
        client.call(b"$mq9.AI.MSG.SEND.box", {})
        receiver.settimeout(LIMIT_S)
        with receiver.accept()[0], found("'WebhookCalls._running': 1"):
            IDLE.check_test(watched_pids([server.process]))
        server.close_clients()
        server.stop()
