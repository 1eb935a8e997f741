"""The transport for kombu and the result backend, without workers."""

import asyncio
import secrets
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from celery import Celery
from celery.app.task import Context
from celery.exceptions import ChordError, ImproperlyConfigured
from kombu import Connection, Exchange, Queue
from kombu.exceptions import ChannelError, OperationalError

import mq9
from broker_node.access.rules.identities import new_api_key
from mq9.client.transport.direct import OPEN_AFTER
from mq9.integrations.celery.chords import TALLY_AFTER
from mq9.integrations.celery.masks import without_secrets
from mq9.integrations.celery.router import Binding
from mq9.integrations.celery.scheduled import delayed_tasks
from mq9.integrations.celery.target import read_target
from tests.client.releases import OF_0_10, EarlierRelease
from tests.support.certificates import Authority
from tests.support.real_time import block_for
from tests.support.server import ServerProcess

if TYPE_CHECKING:
    from tests.conftest import MakeServer

WAIT_S = 30


@pytest.fixture
def namespace() -> str:
    return f"n{secrets.token_hex(6)}"


@pytest.fixture
def url(shared_server: ServerProcess, namespace: str) -> str:
    return f"mq9://{shared_server.host}:{shared_server.port}/{namespace}"


@pytest.fixture
def connection(url: str) -> Iterator[Any]:
    with Connection(url) as opened:
        yield opened


@pytest.fixture
def app(url: str) -> Iterator[Any]:
    with Celery(broker=url, backend=url, set_as_current=False) as made:
        yield made
        made.pool.force_close_all()
        made.backend.results.link.close()


def send(connection: Any, queue: str, *bodies: object, **options: Any) -> None:
    for body in bodies:
        connection.Producer().publish(body, routing_key=queue, declare=[Queue(queue)], **options)


def receive(connection: Any, queues: list[Any], count: int, **options: Any) -> list[Any]:
    messages: list[Any] = []
    with connection.Consumer(queues, on_message=messages.append, **options):
        while len(messages) < count:
            connection.drain_events(timeout=WAIT_S)
    return messages


def stored(connection: Any, queue: str) -> list[Any]:
    """Takes all messages of a queue."""
    return [
        message.payload
        for message in iter(lambda: connection.default_channel.basic_get(queue, no_ack=True), None)
    ]


def until(condition: Callable[[], object]) -> None:
    end_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < end_s
        block_for(0.005)  # the background thread and the broker report no such event


def disconnect(link: Any) -> None:
    link.soon(link.client._connection.exchange.link.abort)


def test_every_queue_name_has_its_own_mailbox(connection: Any) -> None:
    names = [
        "a.b",
        "a-b",
        "a_b",
        "A.b",
        "a..b",
        "a b",
        "очередь",
        "*",
        ">",
        "x@host~1",
        "q" * 300,
        "q" * 301,
        "w." * 40,
    ]
    for name in names:
        send(connection, name, name)
    messages = receive(connection, [Queue(name) for name in names], len(names))
    assert sorted((each.delivery_info["routing_key"], each.payload) for each in messages) == sorted(
        zip(names, names, strict=True)
    )
    assert connection.transport.link.target.name("queue", "a.b").endswith(".queue.a.b")


@pytest.mark.parametrize(
    ("priorities", "order"), [("rabbitmq", [255, 6, 3, None, 2]), ("redis", [None, 2, 3, 6, 255])]
)
def test_priorities_have_the_chosen_direction(
    url: str, priorities: str, order: list[int | None]
) -> None:
    with Connection(
        url, transport_options={"priorities": priorities, "visibility_timeout": 1}
    ) as connection:
        for priority in (None, 3, 255, 2, 6):
            send(connection, "jobs", [priority], priority=priority)
        assert [body[0] for body in stored(connection, "jobs")] == order


def test_prefetch_limit_applies_to_all_queues(connection: Any) -> None:
    send(connection, "one", 1, 2)
    send(connection, "two", 3, 4)
    messages: list[Any] = []
    with connection.Consumer(
        [Queue("one"), Queue("two")], on_message=messages.append, prefetch_count=1
    ):
        for _ in range(4):
            connection.drain_events(timeout=WAIT_S)
            with pytest.raises(TimeoutError):
                connection.drain_events(timeout=0.01)
            messages[-1].ack()
    assert sorted(message.payload for message in messages) == [1, 2, 3, 4]


def test_outcomes_and_close_reach_the_broker(url: str, connection: Any) -> None:
    send(connection, "jobs", "acked", "rejected", "requeued", "open")
    with Connection(url) as worker:
        acked, rejected, requeued, _ = receive(worker, [Queue("jobs")], 4)
        acked.ack()
        rejected.reject()
        requeued.requeue()
    again = receive(connection, [Queue("jobs")], 2)
    assert {each.payload: each.delivery_info["redelivered"] for each in again} == {
        "requeued": True,
        "open": False,
    }
    assert stored(connection, "jobs") == []


@pytest.mark.slow
def test_busy_consumer_returns_what_it_has_not_taken(url: str, connection: Any) -> None:
    send(connection, "jobs", 1, 2)
    with Connection(url) as busy, busy.Consumer([Queue("jobs")], on_message=lambda _: None):
        busy.drain_events(timeout=WAIT_S)
        assert receive(connection, [Queue("jobs")], 1)[0].payload == 2


def test_bindings_are_known_to_other_connections(url: str, connection: Any) -> None:
    topic = Exchange("feeds", "topic")
    queues = [Queue("all", topic, "#"), Queue("news", topic, "news.*")]
    for queue in queues:
        queue(connection).declare()
    with Connection(url) as other:
        for key in ("news.eu", "news.eu.sport"):
            other.Producer().publish(key, exchange="feeds", routing_key=key)
        assert (stored(connection, "all"), stored(connection, "news")) == (
            ["news.eu", "news.eu.sport"],
            ["news.eu"],
        )
        queues[0](connection).delete()
        assert other.default_channel.list_bindings() == [("news", "feeds", "news.*")]
    with pytest.raises(ChannelError, match="NOT_FOUND"):
        queues[0](connection).queue_declare(passive=True)


@pytest.mark.parametrize(
    ("pattern", "key", "matches"),
    [
        ("a.#", "a", True),
        ("#.b.#", "a.b.c.d", True),
        ("*", "a.b", False),
        ("a.*", "a", False),
        ("x.#", "a.x", False),
    ],
)
def test_topics_match_as_in_amqp(pattern: str, key: str, matches: bool) -> None:
    assert Binding("e", "topic", pattern, "q").matches(key) == matches


def test_each_temporary_queue_gets_a_broadcast(url: str, connection: Any) -> None:
    news, large = Exchange("news", "fanout"), "x" * 1_200_000
    queues = [Queue(name, news, durable=False, exclusive=True) for name in ("one", "two")]
    for queue in queues:
        queue(connection).declare()
    with Connection(url) as other:
        other.Producer().publish(large, exchange="news")
    assert [
        message.payload == large for message in receive(connection, queues, 2, no_ack=True)
    ] == [True, True]


def test_replies_are_in_a_mailbox_that_expires(
    shared_server: ServerProcess, url: str, connection: Any
) -> None:
    queue = Queue(str(uuid.uuid4()), auto_delete=True)
    with Connection(url) as worker:
        worker.Producer().publish("result", routing_key=queue.name)
        # the message is in one, also at midnight
        addresses = list(worker.transport.router.mailboxes(queue.name))
    assert receive(connection, [queue], 1, no_ack=True)[0].payload == "result"
    with mq9.connect_sync(shared_server.url) as client:
        mailboxes = [client.mailbox_create(address, exist_ok=True) for address in addresses]
    assert {mailbox.ttl_s for mailbox in mailboxes if not mailbox.is_new} == {2 * 86_400}


def test_large_and_foreign_messages(
    shared_server: ServerProcess, namespace: str, connection: Any
) -> None:
    large = secrets.token_bytes(1_200_000)
    send(connection, "jobs", large)
    with mq9.connect_sync(shared_server.url) as client:
        for payload in (
            b"\xff",
            [1],
            {"body": "a", "properties": {"delivery_info": {}, "body_encoding": "base64"}},
        ):
            client.send(f"{namespace}.queue.jobs", payload, priority="critical")
    assert receive(connection, [Queue("jobs")], 1)[0].body == large
    link = connection.transport.link
    with pytest.raises(OperationalError, match="268435456"):
        link.call(link.send, f"{namespace}.queue.jobs", bytes(256 * 1024 * 1024 + 1), None)


def test_distant_task_waits_in_the_broker(
    shared_server: ServerProcess, namespace: str, app: Any
) -> None:
    app.send_task("later", eta=datetime.now(UTC) + timedelta(days=800))
    app.send_task("soon", countdown=5)
    with mq9.connect_sync(shared_server.url) as client:
        info = client.mailbox_info(f"{namespace}.queue.celery")
    assert (info.messages, info.delayed) == (1, 1)
    with app.connection() as connection:
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 2
        link = connection.transport.link
        assert [
            each["headers"]["task"] for each in link.call(delayed_tasks, link, "celery", "one")
        ] == ["later"]
    assert app.control.purge() == 2
    assert app.control.purge() == 0


def test_results_are_stored_expire_and_go(shared_server: ServerProcess, app: Any) -> None:
    backend, large = app.backend, "x" * 1_200_000
    for task_id, value in (("plain", 1), ("any text *\r\n" * 50, large)):
        backend.store_result(task_id, None, "STARTED")
        assert app.AsyncResult(task_id).state == "STARTED"
        backend.mark_as_done(task_id, value)
        assert (
            app.AsyncResult(task_id).get(timeout=WAIT_S)
            == app.AsyncResult(task_id).get(timeout=0)
            == value
        )
    address, key = backend.results._place(backend.get_key_for_task("plain"))
    with mq9.connect_sync(shared_server.url) as client:
        (message,) = client.query(address, key=key)
    assert message.expires_at - message.create_time == pytest.approx(86_400, abs=2)
    app.AsyncResult("plain").forget()
    assert app.AsyncResult("plain").state == "PENDING"


def test_ended_group_is_read_without_a_wait(app: Any) -> None:
    app.backend.mark_as_done("first", 1)
    app.backend.mark_as_done("second", 2)
    results = app.GroupResult("group", [app.AsyncResult("first"), app.AsyncResult("second")])
    assert results.get(timeout=0) == [1, 2]


def finish(app: Any, index: int, value: object, state: str = "SUCCESS") -> None:
    callback = app.signature("callback", task_id="body")
    request = Context(id=f"task{index}", group="group", group_index=index, chord=callback)
    app.backend.on_chord_part_return(request, state, value)


def test_chord_counts_a_repeated_task_once(app: Any, connection: Any) -> None:
    finish(app, 1, "b")
    app.backend.set_chord_size("group", 2)
    app.backend.add_to_chord("group", app.AsyncResult("task2"))
    finish(app, 1, "b")
    finish(app, 2, "c")
    assert stored(connection, "celery") == []
    finish(app, 0, "a")
    finish(app, 0, "a")
    assert [body[0] for body in stored(connection, "celery")] == [[["a", "b", "c"]]]


@pytest.mark.slow
def test_growing_chord_reads_only_its_newest_entries(app: Any, connection: Any) -> None:
    link, sizes, count = app.backend.results.link, [], 3 * TALLY_AFTER
    read_all = link.read_all

    async def counting(address: str, **options: Any) -> Any:
        sizes.append(len(entries := await read_all(address, **options)))
        return entries

    link.read_all = counting
    app.backend.set_chord_size("group", 1)
    for index in range(count):
        for _ in range(2):
            app.backend.add_to_chord("group", app.AsyncResult(f"task{index + 1}"))
        finish(app, index, index)
    assert max(sizes) < 2 * TALLY_AFTER
    finish(app, 0, 0)
    assert stored(connection, "celery") == []
    finish(app, count, count)
    assert [body[0] for body in stored(connection, "celery")] == [[list(range(count + 1))]]


def test_lifetimes_above_a_year_are_accepted(app: Any, connection: Any) -> None:
    app.conf.result_expires = timedelta(days=730)
    app.backend.mark_as_done("kept", 1)
    assert app.AsyncResult("kept").result == 1
    app.backend.set_chord_size("group", 1)
    finish(app, 0, "a")
    send(connection, "celery", "message", expiration=730 * 86_400)
    assert len(stored(connection, "celery")) == 2


@pytest.mark.parametrize("role", ["worker", "sender", "sender that declares"])
def test_bindings_survive_an_empty_broker(
    url: str, namespace: str, connection: Any, role: str
) -> None:
    queue = Queue("feeds", Exchange("jobs", "topic"), "feed.#")
    with Connection(url) as other:
        queue(connection if role == "sender" else other).declare()
        if role == "worker":
            other.Consumer([queue], on_message=lambda _: None).consume()
        elif role == "sender":
            other.Producer().publish(0, exchange="jobs", routing_key="unbound")
        link = other.transport.link
        link.call(link.client.mailbox_remove, f"{namespace}.bindings")
        disconnect(link)
        if role == "worker":
            until(connection.default_channel.list_bindings)
        else:
            other.Producer().publish(1, exchange="jobs", routing_key="feed.new")
            assert stored(connection, "feeds") == [1]


def test_busy_sender_loses_nothing_with_its_second_connection(connection: Any) -> None:
    send(connection, "jobs", 1, headers={"task": "any"})
    link = connection.transport.link
    until(lambda: link.try_find(link.target.name("queue", "jobs"), "none") == [])
    send(connection, "jobs", 2, headers={"task": "any"})
    connection.Producer().publish(0, routing_key="missing", headers={"task": "any"})
    # the broker gets the next task, but its reply is lost
    link._direct._socket.shutdown(socket.SHUT_RD)
    send(connection, "jobs", 3, 4, headers={"task": "any"})
    assert (stored(connection, "jobs"), stored(connection, "missing")) == ([1, 2, 3, 4], [0])


def test_busy_backend_keeps_the_first_success(app: Any) -> None:
    app.backend.store_result("task", None, "STARTED")
    until(lambda: app.backend.results.try_get(app.backend.get_key_for_task("task")))
    for value in (1, 2):
        app.backend.mark_as_done("task", value)
    assert app.AsyncResult("task").get(timeout=WAIT_S) == 1


def test_window_keeps_the_limit_and_repeats_lost_acks(url: str, connection: Any) -> None:
    messages: list[Any] = []
    with (
        Connection(url) as worker,
        worker.Consumer([Queue("jobs")], on_message=messages.append, prefetch_count=2),
    ):
        link = worker.transport.link
        for number in range(3):
            send(connection, "jobs", number)
            worker.drain_events(timeout=WAIT_S)
            if not number:
                messages.pop().ack()
        assert worker.default_channel._reader._pushes is not None
        send(connection, "jobs", 3)
        assert stored(connection, "jobs") == [3]
        link.soon(lambda: messages[0].ack() or disconnect(link))  # before the frame is written
        until(lambda: link.client.generation == 2)
    assert stored(connection, "jobs") == [2]
    link = connection.transport.link
    until(
        lambda: (
            not link.call(link.client.mailbox_info, link.target.name("queue", "jobs"))
            .groups[0]
            .unacked
        )
    )


def test_failed_task_fails_its_chord(app: Any, connection: Any) -> None:
    app.backend.set_chord_size("group", 1)
    finish(app, 0, KeyError("gone"), "FAILURE")
    with pytest.raises(ChordError, match="task0 raised KeyError"):
        app.AsyncResult("body").get(timeout=WAIT_S)
    assert stored(connection, "celery") == []


@pytest.mark.parametrize("separator", [",", ";mq9://"])
def test_one_of_several_servers_is_enough(
    shared_server: ServerProcess, namespace: str, separator: str
) -> None:
    with Connection(
        f"mq9://127.0.0.1:1{separator}127.0.0.1:{shared_server.port}/{namespace}?lease_s=30"
    ) as connection:
        send(connection, "jobs", 1)
        assert stored(connection, "jobs") == [1]


@pytest.mark.parametrize(
    ("wrong", "text"),
    [
        ("mq9://host?lease=5", "unknown option 'lease'"),
        ("mq9://host?lease_s=soon", "number of seconds"),
        ("mq9://host/My-App", "namespace"),
        ("mq9://me:sec/ret@host", "%2F"),
        ("mq9://me:s?ret@host", "%3F"),
        ("mq9://host?tls=true", "mq9s://"),
        ("mq9://host?priorities=high", "'rabbitmq' or 'redis'"),
        ("mq9://me:s?ret=1@host", "%3F"),
        ("mq9://host?tls_key=-----BEGIN secret", "path of a file"),
        ("redis://:secret@host", "must begin with mq9://"),
    ],
)
def test_wrong_url_names_its_cause(wrong: str, text: str) -> None:
    with pytest.raises(ImproperlyConfigured, match=text) as caught:
        read_target([wrong], {}, 5)
    assert "ret" not in str(caught.value)


@pytest.mark.parametrize(
    "secret",
    [
        "mq9://secret@a,b/x",
        "mq9://me:secret@a",
        "mq9://a?token=secret",
        "mq9://a?password=p@secret",
        "mq9://secret:@a",
        "mq9://secret@a:1,secret@b:2",
        "mq9://me:secret;secret@a",
        "mq9://a?password=p&secret=1",
        "mq9://a?credentials=secret",
        "mq9s://secret@a;mq9s://secret@b",
        "mq9://me:secret/secret#secret@a",
    ],
)
def test_logs_show_no_secret(secret: str) -> None:
    app = Celery(broker=secret, backend=secret, set_as_current=False)
    app.conf.update(broker_transport_options={"credentials": "secret"}, other_urls=[secret])
    assert (
        "secret" not in without_secrets(secret) + Connection(secret).as_uri() + app.conf.humanize()
    )


@pytest.mark.slow
def test_report_hides_the_key_of_a_backend_that_is_not_loaded() -> None:
    program = "from celery import Celery; print(Celery(broker='memory://', backend='mq9://secret@a').bugreport())"
    report = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert (report.count("mq9://**@a"), "secret" in report) == (2, False)


@pytest.mark.anyio
async def test_old_broker_is_an_operational_error(shared_server: ServerProcess) -> None:
    async with EarlierRelease(shared_server.port, OF_0_10) as earlier:
        connection = Connection(earlier.url.replace("nats:", "mq9:"))
        with pytest.raises(OperationalError, match="upgrade the brokers first"):
            await asyncio.to_thread(connection.ensure_connection, max_retries=0)
    assert earlier.requests == []


def test_missing_broker_is_an_operational_error() -> None:
    with pytest.raises(OperationalError, match="start one with `mq9 server`"):
        Connection("mq9://127.0.0.1:1").ensure_connection(max_retries=0)


@pytest.mark.slow
def test_tls_keys_and_grants(
    start_server: MakeServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (worker_key, worker), (web_key, web) = new_api_key("worker"), new_api_key("web")
    grants = "worker may send, receive, manage celery.>\nworker may publish, subscribe celery.>\nweb may send celery.queue.>\n"
    (tmp_path / "access").write_text(f"{worker}\n{web}\n{grants}")
    pair = Authority(tmp_path).issue("broker")
    server = start_server(
        access_file=str(tmp_path / "access"), tls_cert=str(pair.cert), tls_key=str(pair.key)
    )
    place, jobs = f"127.0.0.1:{server.port}", Queue("jobs", Exchange("jobs"), "jobs")
    with (
        Connection(f"mq9s://{worker_key}@{place}?tls_ca={pair.ca}") as reader,
        Connection(
            f"mq9://{place}", ssl={"ca_certs": str(pair.ca)}, transport_options={"token": web_key}
        ) as sender,
    ):
        jobs(reader).declare()
        sender.Producer().publish("hello", routing_key="jobs", declare=[jobs])
        assert stored(reader, "jobs") == ["hello"]
        send(sender, "jobs", *range(OPEN_AFTER), headers={"task": "any"})
        until(
            lambda: sender.transport.link.try_send("celery.queue.jobs", b"", {"msg_id": "direct"})
        )
        with pytest.raises(OperationalError, match=r"celery\.queue\.jobs"):
            receive(sender, [jobs], 1)
        Queue("events", Exchange("events", "fanout"), exclusive=True)(sender).declare()
        assert "the queue 'events' gets no messages" in caplog.text
    with pytest.raises(OperationalError, match="mq9://KEY@host"):
        Connection(f"mq9s://{place}?tls_ca={pair.ca}").connect()
    with pytest.raises(OperationalError, match="certificate"):
        Connection(f"mq9s://{worker_key}@{place}").connect()
