"""What tracing costs: SENDs on a broker without tracing, and with it, if the sender samples no, some or all traces.

    python -m bench.tracing [--messages 20000] [--rounds 5]

Each message has the header `traceparent`. The broker sends its spans to a collector that ignores them. Printed are medians of the
processor time of the broker for 100,000 messages.
"""

import argparse
import os
import tempfile
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

from aiohttp import web

from bench.broker import cpu_s
from bench.hardware import print_hardware
from tests.support.http_service import serving
from tests.support.server import ServerProcess

SAMPLED: Final = {"none": 0, "1 %": 100, "all": 1}  # every which message; 0: none
OUTSTANDING: Final = 200
PAYLOAD: Final = b"x" * 256


async def ignore_spans(request: web.Request) -> web.Response:
    """A collector."""
    await request.read()
    return web.Response(content_type="application/x-protobuf")


def _frames(box: str, each: int) -> bytes:
    """SENDs with a reply subject."""
    frames = []
    subject = b"HPUB $mq9.AI.MSG.SEND." + box.encode()
    for number in range(OUTSTANDING):
        header = b"NATS/1.0\r\ntraceparent: 00-%032x-%016x-%02x\r\n\r\n" % (
            number + 1,
            1,
            bool(each) and number % each == 0,
        )
        size = len(header) + len(PAYLOAD)
        frames.append(
            subject + b" _R.%d %d %d\r\n%b%b\r\n" % (number, len(header), size, header, PAYLOAD)
        )
    return b"".join(frames)


def _measure(server: ServerProcess, box: str, each: int, messages: int) -> float:
    """Processor seconds of the server for 100,000 messages."""
    with server.raw() as client:
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": box})
        client.sub(b"_R.*")
        frames, before_s = _frames(box, each), cpu_s(server.pid)
        for _ in range(messages // OUTSTANDING):
            client.send(frames)
            for _ in range(OUTSTANDING):
                client.next_frame()
        return 100_000 * (cpu_s(server.pid) - before_s) / messages


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--messages", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    print_hardware()
    results: dict[str, list[float]] = {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-")))
        port = stack.enter_context(serving(ignore_spans))
        off = ServerProcess(directory / "off", embedding="none").start()
        stack.callback(off.stop)
        os.environ["OTEL_EXPORTER_OTLP_ENDPOINT"] = f"http://127.0.0.1:{port}"
        on = ServerProcess(directory / "on", embedding="none").start()
        stack.callback(on.stop)
        for number in range(options.rounds):
            results.setdefault("without tracing", []).append(
                _measure(off, f"box{number}", 0, options.messages)
            )
            for name, each in SAMPLED.items():
                seconds = _measure(on, f"box{number}{each}", each, options.messages)
                results.setdefault(f"sampled: {name}", []).append(seconds)
    for name, found in results.items():
        print(f"{name:20}{median(found):8.2f} s")


if __name__ == "__main__":
    main()
