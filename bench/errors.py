"""What a rejected message costs the broker, beside one that it stores.

    python -m bench.errors [--messages 50000]

One client sends 256 requests at a time, each with an idempotency id, as the clients of mq9 do. Printed is the processor time of
the broker for each message.
"""

import argparse
import tempfile
from pathlib import Path
from typing import Any, Final

from bench.broker import cpu_s
from bench.hardware import print_hardware
from tests.support.raw import RawClient, publication
from tests.support.server import ServerProcess

AT_ONCE: Final = 256
FULL: Final = 10  # messages in a mailbox that is full
ACCESS: Final = "anyone may manage, send >\nanyone never send forbidden\n"
CASES: Final = {
    "": "box",
    "MAILBOX_FULL": "full",
    "MAILBOX_NOT_FOUND": "missing",
    "FORBIDDEN": "forbidden",
}


def flood(client: RawClient, pid: int, mailbox: str, count: int, code: str) -> float:
    """Send messages to a mailbox. Returns the microseconds for each reply, which must have this code."""
    before_s = cpu_s(pid)
    for first in range(0, count, AT_ONCE):
        numbers = range(first, first + AT_ONCE)
        client.send(
            b"".join(
                [
                    publication(
                        f"$mq9.AI.MSG.SEND.{mailbox}".encode(),
                        b"x" * 256,
                        b"_INBOX.flood.%d" % number,
                        b"NATS/1.0\r\nmq9-msg-id: flood%d\r\n\r\n" % number,
                    )
                    for number in numbers
                ]
            )
        )
        for _ in numbers:
            reply = client.next_frame().json()
            if reply.get("code", "") != code:
                raise SystemExit(f"expected {code or 'success'}: {reply}")
    return (cpu_s(pid) - before_s) / count * 1e6


def measure(count: int, access: str) -> dict[str, float]:
    """The microseconds for each message, by error code."""
    with tempfile.TemporaryDirectory(prefix="mq9-bench-") as directory:
        document = Path(directory, "access.txt")
        document.write_text(access)
        settings: dict[str, Any] = {"access_file": str(document)} if access else {}
        server = ServerProcess(Path(directory), embedding="none", **settings).start()
        small = ServerProcess(
            Path(directory, "small"), embedding="none", max_mailbox_messages=FULL, **settings
        ).start()
        try:
            found = {}
            for code, mailbox in CASES.items():
                if code == "FORBIDDEN" and not access:
                    continue
                target = small if code == "MAILBOX_FULL" else server
                client = target.raw()
                client.sub(b"_INBOX.flood.*")
                if code != "MAILBOX_NOT_FOUND":
                    client.pub(
                        b"$mq9.AI.MAILBOX.CREATE",
                        b'{"name": "%b"}' % mailbox.encode(),
                        reply=b"_INBOX.flood.new",
                    )
                    client.next_frame()
                for _ in range(FULL if target is small else 0):
                    client.pub(b"$mq9.AI.MSG.SEND.full", b"x", reply=b"_INBOX.flood.new")
                    client.next_frame()
                found[code] = flood(client, target.pid, mailbox, count, code)
            return found
        finally:
            server.stop()
            small.stop()


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--messages", type=int, default=50_000)
    options = parser.parse_args()
    print_hardware()
    print("| | without access control, µs | with it, µs |\n| --- | --- | --- |")
    columns = [measure(options.messages, ""), measure(options.messages, ACCESS)]
    for name in CASES:
        print(
            f"| {name or 'stored'} | {' | '.join(f'{column[name]:.0f}' if name in column else '' for column in columns)} |"
        )


if __name__ == "__main__":
    main()
