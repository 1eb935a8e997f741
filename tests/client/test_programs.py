"""Ordinary programs: they fork, use several event loops, block them, and end with SIGTERM."""

import asyncio
import contextvars
import gc
import multiprocessing
import signal
import sys
import threading
from pathlib import Path
from secrets import token_hex

import pytest

import mq9
from mq9.client.consumers.termination import GRACE_S
from tests.conftest import MakeServer
from tests.support.process import Process, StartError
from tests.support.server import ServerProcess

ROOT = str(Path(__file__).parents[2])
DEADLINE_S = 60  # only a failing test reaches it
# A statement that blocks its thread for ten minutes. One long `sleep` could miss a signal: if it
# arrives just before the system call, Python runs the handler only after that call has returned.
BLOCK = "for _ in range(6000): time.sleep(0.1)"


# --- fork -------------------------------------------------------------------------------------------------------


def _in_children(count: int, function: object, *arguments: object) -> None:
    """Run a function in forked processes, as gunicorn and Celery do."""
    context = multiprocessing.get_context("fork")
    children = [
        context.Process(target=function, args=(*arguments, number)) for number in range(count)
    ]  # type: ignore[arg-type]
    # A child must not collect the garbage of other tests: an index writer would join threads that only the parent has.
    gc.freeze()
    try:
        for child in children:
            child.start()
    finally:
        gc.unfreeze()
    for child in children:
        child.join(DEADLINE_S)
        assert child.exitcode == 0


def _send(client: mq9.SyncClient, mailbox: str, number: int) -> None:
    for each in range(3):
        client.send(mailbox, f"{number}.{each}")


def _connect_and_send(client: mq9.Client, mailbox: str, number: int) -> None:
    async def send() -> None:
        async with client:
            for each in range(3):
                await client.send(mailbox, f"{number}.{each}")

    asyncio.run(send())


# Python 3.12 and later: this is what the test is about
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_processes_can_use_a_connected_client(shared_server: ServerProcess) -> None:
    with mq9.connect_sync(shared_server.url) as client:
        mailbox = client.mailbox_create()
        client.send(mailbox, "parent")
        _in_children(3, _send, client, mailbox)
        client.send(mailbox, "parent again")
        texts = {message.text for message in client.query(mailbox)}
        assert texts == {
            "parent",
            "parent again",
            *(f"{child}.{each}" for child in range(3) for each in range(3)),
        }
        client.mailbox_remove(mailbox)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_processes_have_their_own_ids(shared_server: ServerProcess) -> None:
    """With the same idempotency ids, the broker would store the message of only one process."""
    with mq9.connect_sync(shared_server.url) as reader:
        mailbox = reader.mailbox_create()
        _in_children(3, _connect_and_send, mq9.connect(shared_server.url), mailbox)
        assert reader.mailbox_info(mailbox).messages == 9
        reader.mailbox_remove(mailbox)


# --- Event loops ------------------------------------------------------------------------------------------------


def test_client_works_in_a_second_event_loop(shared_server: ServerProcess) -> None:
    """The first one has ended, or still runs in another thread."""
    client = mq9.connect(shared_server.url)
    asyncio.run(client.connect())
    mailbox = asyncio.run(client.mailbox_create())

    async def both() -> None:
        await client.send(mailbox, "a")
        await asyncio.to_thread(asyncio.run, client.send(mailbox, "b"))
        assert (await client.receive(mailbox)).text == "a"
        await client.mailbox_remove(mailbox)
        await client.close()

    asyncio.run(both())


@pytest.mark.anyio
@pytest.mark.slow
async def test_blocked_worker_leaves_other_messages_to_the_group(
    shared_server: ServerProcess, client: mq9.Client, box: mq9.Mailbox
) -> None:
    """The first function blocks the event loop until another worker has processed all other messages."""
    done: list[str] = []

    def help_out() -> None:
        with mq9.connect_sync(shared_server.url) as other:
            done.extend(f"second {other.receive(box, timeout_s=DEADLINE_S).text}" for _ in range(3))

    async def block(text: str) -> None:
        helper = threading.Thread(target=help_out)
        helper.start()
        helper.join()
        done.append(f"first {text}")

    for number in range(4):
        await client.send(box, str(number))
    async with asyncio.timeout(2 * DEADLINE_S), client.work(box, block, concurrency=4) as consumer:
        while consumer.processed_count < 1:
            await client.mailbox_info(box)
    assert done == ["second 1", "second 2", "second 3", "first 0"]
    assert (await client.mailbox_info(box)).groups[0].lag == 0


# --- Ending -----------------------------------------------------------------------------------------------------


@pytest.mark.anyio
@pytest.mark.slow
async def test_drain_does_not_wait_for_a_thread_that_hangs(
    client: mq9.Client, shared_server: ServerProcess
) -> None:
    started, end = threading.Event(), threading.Event()

    def function(_: str) -> None:
        started.set()
        end.wait(DEADLINE_S)

    async with asyncio.timeout(DEADLINE_S / 2):
        mailbox = await client.mailbox_create()
        await client.send(mailbox, "job")
        other = await mq9.connect(shared_server.url)
        other.work(mailbox, function).start()
        await asyncio.to_thread(started.wait)
        await other.drain(timeout_s=0.1)
        assert (await client.receive(mailbox)).deliveries == 1
    end.set()


@pytest.mark.anyio
async def test_function_can_drain_its_client(
    client: mq9.Client, shared_server: ServerProcess
) -> None:
    async with asyncio.timeout(DEADLINE_S / 2):
        mailbox = await client.mailbox_create()
        other = await mq9.connect(shared_server.url)

        async def function(_: str) -> str:
            await other.drain()
            return "last"

        task = await client.submit(mailbox, "job")
        await other.work(mailbox, function)
        assert await task.result() == "last"


def test_function_can_drain_a_synchronous_client(shared_server: ServerProcess) -> None:
    with mq9.connect_sync(shared_server.url) as caller:
        mailbox = caller.mailbox_create()
        worker = mq9.connect_sync(shared_server.url)

        def function(_: str) -> str:
            worker.drain()
            return "last"

        task = caller.submit(mailbox, "job")
        contextvars.Context().run(worker.work, mailbox, function)
        assert task.result(timeout_s=DEADLINE_S) == "last"


ASYNC_WORKER = """
import asyncio, sys, time, mq9
async def slow(text):
    print("started", flush=True)
    {wait}
    return text.upper()
async def main():
    async with mq9.connect(sys.argv[1]) as client:
        await client.work(sys.argv[2], slow)
asyncio.run(main())
"""
TWO_WORKERS = ASYNC_WORKER.format(wait="await asyncio.sleep(1)").replace(
    "client.work(sys.argv[2], slow)",
    "asyncio.gather(client.work(sys.argv[2], slow), client.work(sys.argv[2], slow))",
)
SYNC_WORKER = """
import sys, time, mq9
def slow(text):
    print("started", flush=True)
    time.sleep(1)
    return text.upper()
with mq9.connect_sync(sys.argv[1]) as client:
    client.work(sys.argv[2], slow)
"""


LOOP = """
import asyncio, sys, time, mq9
async def main():
    async with mq9.connect(sys.argv[1]) as client:
        async for message in client.consume(sys.argv[2]):
            print(message.text, flush=True)
            {wait}
            await client.send(sys.argv[2] + ".done", message.text)
            {after}
asyncio.run(main())
"""


SYNC_LOOP = """
import sys, time, mq9
with mq9.connect_sync(sys.argv[1]) as client:
    for message in client.consume(sys.argv[2]):
        print(message.text, flush=True)
        time.sleep(1)
        client.send(sys.argv[2] + ".done", message.text)
        {after}
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["sigterm", "ctrl-c"])
@pytest.mark.parametrize(
    "program",
    [
        LOOP.format(wait="await asyncio.sleep(1)", after=""),
        LOOP.format(wait="time.sleep(1)", after=""),
        LOOP.format(wait="await asyncio.sleep(1)", after="await message.ack(); break"),
        SYNC_LOOP.format(after=""),
    ],
    ids=["async", "blocking", "break", "sync"],
)
@pytest.mark.slow
def test_signal_lets_a_loop_finish_its_message(
    shared_server: ServerProcess, tmp_path: Path, program: str, number: signal.Signals
) -> None:
    with mq9.connect_sync(shared_server.url) as client:
        mailbox = f"loop{token_hex(4)}"
        for name in (mailbox, f"{mailbox}.done"):
            client.mailbox_create(name, ttl_s=60)
        worker = _worker(program, shared_server, mailbox, tmp_path)
        client.send(mailbox, "first")
        assert worker.read_line() == "first\n"
        client.send(mailbox, "second")
        worker.signal(number)
        assert worker.wait(DEADLINE_S) == (0 if number == signal.SIGTERM else -signal.SIGINT)
        assert "Traceback" not in worker.log
        assert client.receive(f"{mailbox}.done", timeout_s=DEADLINE_S).text == "first"
        second = client.receive(mailbox, timeout_s=DEADLINE_S)
        assert (second.text, second.deliveries) == ("second", 1)


RECEIVE_LOOP = LOOP.replace(
    "async for message in client.consume(sys.argv[2]):",
    "while message := await client.receive(sys.argv[2]):",
)
SYNC_RECEIVE_LOOP = SYNC_LOOP.replace(
    "for message in client.consume(sys.argv[2]):", "while message := client.receive(sys.argv[2]):"
)


@pytest.mark.parametrize(
    "program",
    [
        RECEIVE_LOOP.format(wait="await asyncio.sleep(1)", after=""),
        RECEIVE_LOOP.format(
            wait="time.sleep(1); await message.ack(); await asyncio.sleep(0.2)", after=""
        ),
        RECEIVE_LOOP.format(wait="await asyncio.sleep(1)", after="break"),
        SYNC_RECEIVE_LOOP.format(after=""),
    ],
    ids=["async", "ack", "break", "sync"],
)
@pytest.mark.slow
def test_sigterm_lets_a_receive_loop_finish(
    shared_server: ServerProcess, tmp_path: Path, program: str
) -> None:
    test_signal_lets_a_loop_finish_its_message(shared_server, tmp_path, program, signal.SIGTERM)


@pytest.mark.slow
@pytest.mark.parametrize(
    "program",
    [RECEIVE_LOOP.format(wait="pass", after=""), SYNC_RECEIVE_LOOP.format(after="")],
    ids=["async", "sync"],
)
def test_sigterm_ends_a_receive_loop_that_waits(
    shared_server: ServerProcess, tmp_path: Path, program: str
) -> None:
    with mq9.connect_sync(shared_server.url) as client:
        mailbox = client.mailbox_create()
        worker = _worker(program, shared_server, mailbox, tmp_path)
        while not client.mailbox_info(mailbox).groups:
            assert not client.fetch(mailbox, max_wait_s=0.05)
        worker.signal(signal.SIGTERM)
        assert worker.wait(GRACE_S / 2) == 0
        assert "Traceback" not in worker.log


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loop", "ending"),
    [(RECEIVE_LOOP, ""), (SYNC_RECEIVE_LOOP, ""), (SYNC_RECEIVE_LOOP, BLOCK)],
    ids=["async", "sync", "continues"],
)
def test_sigterm_lets_exit_handlers_finish_after_a_receive_loop(
    shared_server: ServerProcess, tmp_path: Path, loop: str, ending: str
) -> None:
    """The program leaves its loop and closes its client. It ends also if it has more to do."""
    # The handler sleeps for longer than the client takes to see that the loop has ended.
    flush = "import atexit; atexit.register(lambda: (time.sleep(0.3), print('flushed')))"
    leave = "import signal; signal.raise_signal(signal.SIGTERM); break"
    program = loop.format(wait="pass", after="").replace("print(message.text, flush=True)", leave)
    _assert_flushes(flush + program + ending, shared_server, tmp_path)


@pytest.mark.slow
def test_exit_handlers_finish_beside_a_waiting_thread(
    shared_server: ServerProcess, tmp_path: Path
) -> None:
    """The main thread returns without closing the client, and an exit handler acknowledges."""
    program = """
import atexit, signal, sys, threading, time, mq9
client = mq9.connect_sync(sys.argv[1])
message = client.receive(sys.argv[2])
threading.Thread(target=client.receive, args=[client.mailbox_create()], daemon=True).start()
# The handler sleeps for longer than the client takes to see the acknowledgement.
atexit.register(lambda: (message.ack(), time.sleep(0.3), print("flushed")))
signal.raise_signal(signal.SIGTERM)
"""
    _assert_flushes(program, shared_server, tmp_path)


def _assert_flushes(program: str, server: ServerProcess, tmp_path: Path) -> None:
    with mq9.connect_sync(server.url) as client:
        mailbox = client.mailbox_create()
        client.send(mailbox, "job")
        worker = _worker(program, server, mailbox, tmp_path)
        assert worker.read_line() == "flushed\n"
        assert worker.wait(DEADLINE_S) == 0
        assert "Traceback" not in worker.log


@pytest.mark.slow
def test_sigterm_ends_a_worker_that_starts_after_a_receive_loop(
    shared_server: ServerProcess, tmp_path: Path
) -> None:
    """The worker does not get the time for exiting, which outlasts the test here."""
    program = """
import asyncio, atexit, signal, sys, mq9
from mq9.client.consumers import termination
termination.INTERRUPT_AFTER_S = 600
atexit.register(print, "flushed")
async def main():
    async with mq9.connect(sys.argv[1]) as client:
        await client.receive(sys.argv[2])
        signal.raise_signal(signal.SIGTERM)
    async with mq9.connect(sys.argv[1]) as client:
        await client.work(sys.argv[2], lambda text: text)
asyncio.run(main())
"""
    _assert_flushes(program, shared_server, tmp_path)


def test_second_sigterm_ends_a_receive_loop(shared_server: ServerProcess, tmp_path: Path) -> None:
    wait = f"""
            while not mq9.client.consumers.receive_termination.receive_loops.is_ending: time.sleep(0.01)
            print("ending", flush=True)
            {BLOCK}"""
    with mq9.connect_sync(shared_server.url) as client:
        mailbox = client.mailbox_create()
        worker = _worker(RECEIVE_LOOP.format(wait=wait, after=""), shared_server, mailbox, tmp_path)
        client.send(mailbox, "job")
        for line in ("job\n", "ending\n"):
            assert worker.read_line() == line
            worker.signal(signal.SIGTERM)
        assert worker.wait(GRACE_S / 2) == 0
        assert client.receive(mailbox, timeout_s=DEADLINE_S).text == "job"


def test_receive_leaves_sigterm_to_others(shared_server: ServerProcess, tmp_path: Path) -> None:
    """The end of the client removes its handler, a handler of the program stays, and a program without a message just ends."""
    program = """
import signal, sys, mq9
for handler in (signal.SIG_IGN, signal.SIG_DFL):
    signal.signal(signal.SIGTERM, handler)
    with mq9.connect_sync(sys.argv[1]) as client:
        client.receive(sys.argv[2])
        assert (signal.getsignal(signal.SIGTERM) == handler) == (handler == signal.SIG_IGN)
    assert signal.getsignal(signal.SIGTERM) == handler
with mq9.connect_sync(sys.argv[1]) as client:
    message = client.receive(sys.argv[2])
    client.run(lambda _: message.ack())
    signal.raise_signal(signal.SIGTERM)
"""
    with mq9.connect_sync(shared_server.url) as client:
        mailbox = client.mailbox_create()
        for number in range(3):
            client.send(mailbox, number)
        assert (
            _worker(program, shared_server, mailbox, tmp_path).wait(DEADLINE_S) == -signal.SIGTERM
        )


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["sigterm", "ctrl-c"])
@pytest.mark.slow
def test_signal_ends_a_program_that_has_left_its_loop(
    shared_server: ServerProcess, tmp_path: Path, number: signal.Signals
) -> None:
    with mq9.connect_sync(shared_server.url) as client:
        mailbox = client.mailbox_create()
        program = SYNC_LOOP.replace('client.send(sys.argv[2] + ".done", message.text)', "") + BLOCK
        worker = _worker(
            program.format(after="message.ack(); break"), shared_server, mailbox, tmp_path
        )
        client.send(mailbox, "job")
        assert worker.read_line() == "job\n"
        worker.signal(number)
        assert worker.wait(DEADLINE_S) == -number


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["sigterm", "ctrl-c"])
@pytest.mark.parametrize(
    "program",
    [
        ASYNC_WORKER.format(wait="await asyncio.sleep(1)"),
        ASYNC_WORKER.format(wait="time.sleep(1)"),
        SYNC_WORKER,
        TWO_WORKERS,
    ],
    ids=["async", "blocking", "sync", "two"],
)
@pytest.mark.slow
def test_signal_lets_a_worker_finish(
    shared_server: ServerProcess, tmp_path: Path, program: str, number: signal.Signals
) -> None:
    """A container stops its program with SIGTERM, and a developer with Ctrl+C. The program contains no code for it."""
    with mq9.connect_sync(shared_server.url) as client:
        mailbox = client.mailbox_create()
        worker = _worker(program, shared_server, mailbox, tmp_path)
        task = client.submit(mailbox, "job")
        assert worker.read_line() == "started\n"
        worker.signal(number)
        # After Ctrl+C, a program of Python ends with the signal itself, so that a shell script ends too.
        assert worker.wait(DEADLINE_S) == (0 if number == signal.SIGTERM else -signal.SIGINT)
        assert "Traceback" not in worker.log
        assert task.result(timeout_s=DEADLINE_S) == "JOB"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["sigterm", "ctrl-c"])
@pytest.mark.parametrize("wait", ["await asyncio.sleep(600)", BLOCK], ids=["async", "blocking"])
@pytest.mark.slow
def test_second_signal_returns_the_message_at_once(
    shared_server: ServerProcess, tmp_path: Path, wait: str, number: signal.Signals
) -> None:
    with mq9.connect_sync(shared_server.url) as client:
        mailbox = client.mailbox_create()
        program = (
            "import logging; logging.basicConfig(level='INFO', format='%(message)s')"
            + ASYNC_WORKER.format(wait=wait)
        )
        worker = _worker(program, shared_server, mailbox, tmp_path, log_to_output=True)
        client.send(mailbox, "job")
        assert worker.read_line() == "started\n"
        worker.signal(number)
        assert "finishes its current messages" in worker.read_line()
        worker.signal(number)
        with pytest.raises(StartError) as end:  # this is how the output ends
            pytest.fail(worker.read_line())
        assert end.value.code == (0 if number == signal.SIGTERM else -signal.SIGINT)
        # a lost lease would count as an attempt
        assert client.receive(mailbox, timeout_s=DEADLINE_S).deliveries == 1


def test_program_can_handle_ctrl_c(shared_server: ServerProcess, tmp_path: Path) -> None:
    """As without the client, `asyncio.run` cancels the main task and raises KeyboardInterrupt."""
    program = ASYNC_WORKER.replace(
        "        await client.work(sys.argv[2], slow)",
        """        try:
            await client.work(sys.argv[2], slow)
        except asyncio.CancelledError:
            print("cancelled", flush=True)
            raise""",
    ).replace(
        "asyncio.run(main())",
        """
try:
    asyncio.run(main())
except KeyboardInterrupt:
    print("interrupted", flush=True)
""",
    )
    with mq9.connect_sync(shared_server.url) as client:
        mailbox = client.mailbox_create()
        worker = _worker(program.format(wait="pass"), shared_server, mailbox, tmp_path)
        client.send(mailbox, "job")
        assert worker.read_line() == "started\n"
        worker.signal(signal.SIGINT)
        assert [worker.read_line(), worker.read_line()] == ["cancelled\n", "interrupted\n"]
        assert worker.wait(DEADLINE_S) == 0


def test_main_thread_can_be_interrupted_on_windows(tmp_path: Path) -> None:
    """`signal.pthread_kill` does not exist there."""
    program = """
import signal, threading, time
del signal.pthread_kill
from mq9.client.consumers.termination import interrupt_main_thread
signal.signal(signal.SIGTERM, lambda *_: exit(7))
threading.Timer(0.1, interrupt_main_thread, [signal.SIGTERM]).start()
while True:
    time.sleep(0.1)
"""
    process = Process(
        [sys.executable, "-c", program], tmp_path / "program.log", {"PYTHONPATH": ROOT}
    )
    process.spawn()
    assert process.wait(DEADLINE_S) == 7


def _worker(
    program: str, server: ServerProcess, mailbox: str, folder: Path, *, log_to_output: bool = False
) -> Process:
    command = [sys.executable, "-c", program, server.url, mailbox]
    worker = Process(
        command, folder / "worker.log", {"PYTHONPATH": ROOT}, log_to_output=log_to_output
    )
    worker.spawn()
    return worker


# --- Limits of the server ---------------------------------------------------------------------------------------


@pytest.mark.anyio
async def test_large_requests_fail_alone(client: mq9.Client, box: mq9.Mailbox) -> None:
    """The server would close the connection. Each error names the limit."""
    for call, limit in (
        (client.send(box, bytes(1024 * 1024)), "limit 1048576"),
        (client.send(box, "x", headers={"X-Trace": "v" * 17_000}), "limit is 16384"),
        (client.send("a" * 5000, "x"), "limit is 1024"),
    ):
        with pytest.raises(mq9.RequestError, match=limit):
            await call
    await client.send(box, "small")
    assert client.generation == 1


@pytest.mark.anyio
async def test_credentials_of_a_url_are_decoded(start_server: MakeServer) -> None:
    server = start_server(user="a@b", password="p@s/s:%")
    async with mq9.connect(server.url.replace("://", "://a%40b:p%40s%2Fs%3A%25@")) as client:
        await client.mailbox_create()
