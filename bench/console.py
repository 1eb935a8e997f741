"""The web console of a large broker: how soon its first screen is complete, and whether it needs more memory after a day.

    python -m bench.console [--mailboxes 10000] [--agents 100000] [--polls 17280]

It needs Chromium. The page asks the broker every five seconds; the benchmark makes it ask without these pauses.
"""

import argparse
import json
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from contextlib import closing
from itertools import count, islice
from pathlib import Path
from typing import Any, Final

from bench.hardware import print_hardware
from tests.support.browser import Browser, start
from tests.support.raw import RawClient, publication
from tests.support.server import ServerProcess

RUN: Final = 1000  # requests that are sent without waiting
IS_COMPLETE: Final = "document.querySelector('main h1') && document.querySelector('main').innerText.includes('Dead letters')"
POLL: Final = """(async () => { for (let i = 0; i < %d; i++) {
    document.dispatchEvent(new Event("visibilitychange"));
    await new Promise((resolve) => setTimeout(resolve, 5));
} })()"""


def fill(client: RawClient, command: str, bodies: Iterator[dict[str, Any]]) -> None:
    """Send many requests, and wait for all replies. Requests above the limit of the broker are repeated."""
    subject = command.encode()
    client.sub(subject + b".*")
    numbers = count()
    waiting: deque[dict[str, Any]] = deque()
    while run := [*waiting, *islice(bodies, RUN - len(waiting))]:
        waiting.clear()
        sent = {b"%b.%d" % (subject, next(numbers)): body for body in run}
        client.send(
            b"".join(
                publication(b"$mq9.AI." + subject, json.dumps(body).encode(), to)
                for to, body in sent.items()
            )
        )
        for _ in run:
            frame = client.next_frame()
            if frame.json().get("code") == "LIMIT_EXCEEDED":
                waiting.append(sent[frame.subject])


def heap_mb(browser: Browser) -> float:
    """Memory of the page in megabytes, without garbage."""
    browser.call("HeapProfiler.collectGarbage")
    used: float = browser.call("Runtime.getHeapUsage")["usedSize"]
    return used / 1e6


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mailboxes", type=int, default=10_000)
    parser.add_argument("--agents", type=int, default=100_000)
    parser.add_argument("--polls", type=int, default=86_400 // 5, help="as many as in a day")
    options = parser.parse_args()
    print_hardware()
    with tempfile.TemporaryDirectory(prefix="mq9-console-", ignore_cleanup_errors=True) as name:
        directory = Path(name)
        server = ServerProcess(directory, monitor_port=0, embedding="none").start()
        try:
            with closing(server.raw(timeout_s=120)) as client:
                fill(
                    client,
                    "MAILBOX.CREATE",
                    (
                        {"name": f"box{number}", "public": True}
                        for number in range(options.mailboxes)
                    ),
                )
                agents = (
                    {"name": f"agent{number}", "description": f"translates {number}"}
                    for number in range(options.agents)
                )
                fill(client, "AGENT.REGISTER", agents)
            with start(directory) as browser:
                times_ms = []
                for _ in range(5):
                    browser.open("about:blank")
                    start_s = time.perf_counter()
                    browser.open(f"{server.monitor_url}/console/")
                    browser.wait_for(IS_COMPLETE)
                    times_ms.append(1000 * (time.perf_counter() - start_s))
                print(
                    f"first screen complete after {min(times_ms):.0f} to {max(times_ms):.0f} ms, first time {times_ms[0]:.0f} ms"
                )
                browser.run(POLL % 100)
                before_mb = heap_mb(browser)
                for _ in range(options.polls // 100):
                    browser.run(POLL % 100)
                print(
                    f"memory of the page: {before_mb:.2f} MB, after {options.polls} polls {heap_mb(browser):.2f} MB"
                )
        finally:
            server.stop()


if __name__ == "__main__":
    main()
