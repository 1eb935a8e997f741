"""Uses the client after monkey patching: `python green_program.py gevent|eventlet early|late URL CA`. It ends with SIGTERM."""

import sys
from importlib import import_module
from typing import Any

NAME, WHEN, URL, CA = sys.argv[1:]
library: Any = import_module(NAME)
patch = import_module("gevent.monkey").patch_all if NAME == "gevent" else library.monkey_patch
if WHEN == "early":
    patch()
asyncio, logging, mq9, os, signal, socket = map(
    import_module, ("asyncio", "logging", "mq9", "os", "signal", "socket")
)
client = mq9.connect_sync(URL, tls_ca=CA, timeout_s=60)
if WHEN == "late":
    patch()


def result(greenlet: Any) -> Any:
    return greenlet.get() if NAME == "gevent" else greenlet.wait()


async def echo(text: str) -> str:
    return text


def double(number: int, task: Any) -> int:
    assert asyncio._get_running_loop() is None  # Django refuses queries otherwise
    task.progress(number)
    task.emit(number)
    return 2 * number


def check_waits() -> None:
    """Greenlets wait at the same time, and one that is killed takes no message."""
    boxes = [client.mailbox_create() for _ in range(5)]
    killed = library.spawn(client.receive, boxes[0])
    client.mailbox_info(boxes[0])
    killed.kill()
    client.mailbox_info(boxes[0])
    waiting = [library.spawn(client.receive, box) for box in boxes]
    with mq9.connect_sync(URL, tls_ca=CA) as other:
        for box in boxes:
            other.send(box, str(box))
    assert [result(each).text for each in waiting] == boxes
    assert asyncio.run(echo("free")) == "free"


def check_file_from_a_socket() -> None:
    box, (reader, writer) = client.mailbox_create(), socket.socketpair()
    library.spawn(lambda: (writer.sendall(bytes(1_500_000)), writer.close()))
    client.send(box, reader.makefile("rb"))
    for message in client.consume(box):
        assert message.open().read() == bytes(1_500_000)
        break


def check_background() -> None:
    """It runs while a greenlet blocks all others, leaves its log records to them, and reconnects."""
    threads, has_run = [], import_module("_queue").SimpleQueue()
    handler = logging.Handler()
    handler.emit = lambda _: threads.append(import_module("threading").get_native_id())
    logging.getLogger("mq9.client").addHandler(handler)
    client._thread.loop.call_soon_threadsafe(
        lambda: has_run.put(logging.getLogger("mq9.client").warning("hello"))
    )
    has_run.get(timeout=30)  # no library patches this wait
    client._thread.loop.call_soon_threadsafe(client._client._connection.exchange.link.abort)
    client.mailbox_create()
    assert threads == [import_module("threading").get_native_id()]
    logging.getLogger("mq9.client").removeHandler(handler)


def check_fork() -> None:
    box = client.mailbox_create()
    if not os.fork():
        client.send(box, "child")
        os._exit(0)
    assert client.receive(box).text == "child"


def submit(address: str) -> None:
    try:
        assert client.submit_many(address, range(6)).results(timeout_s=30) == [0, 2, 4, 6, 8, 10]
        sys.stdout.write(asyncio.run(echo("done")))
    finally:
        import_module("mq9.client.consumers.termination").interrupt_main_thread(signal.SIGTERM)


check_waits()
check_file_from_a_socket()
check_background()
check_fork()
jobs = client.mailbox_create()
library.spawn(submit, jobs)
with client:
    client.work(jobs, double, concurrency=3)
