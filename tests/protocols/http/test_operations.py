"""Messages and tasks over HTTP, on a server without access control."""

import asyncio
import json
import random
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import IncompleteRead
from pathlib import Path
from typing import Any

import pytest

import mq9
from tests.docs.code_blocks import ROOT, run_page
from tests.protocols.http.client import DESCRIPTION, TIMEOUT_S, Http, read_reply
from tests.support.pausing import PAUSE
from tests.support.server import ServerProcess

pytestmark = pytest.mark.slow
KEY = {"Idempotency-Key": "first"}
PAYLOAD_MAX = 300_000


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp("site")
    server = ServerProcess(
        directory,
        http_port=0,
        monitor_port=0,
        max_payload=PAYLOAD_MAX,
        max_memory=320 << 20,
        http_allowed_hosts="Mq9.test",
    ).start()
    try:
        Http(server.values["http_port"]).create("box")
        yield server
        server.check_idle()
    finally:
        assert server.stop() == 0
    server.check_log()


@pytest.fixture
def http(site: ServerProcess) -> Http:
    return Http(site.values["http_port"])


async def register(server: ServerProcess, name: str, description: str) -> str:
    async with mq9.connect(server.url) as client:
        return str(
            (
                await client.command(
                    "AGENT.REGISTER", fields={"name": name, "description": description}
                )
            )["mailbox"]
        )


def send_file(site: ServerProcess, http: Http, box: str, content: bytes) -> Any:
    """Returns the reference that a worker gets."""
    with mq9.connect_sync(site.url) as client:
        client.submit(box, {"scan": mq9.File(content, name="scan.bin")})
    return json.loads(http.fetch(box)[0]["payload"])["scan"]["$object"]


async def download_result(site: ServerProcess, http: Http, content: bytes) -> bytes:
    """As a web page."""
    async with mq9.connect(site.url) as client:
        box = await client.mailbox_create(ttl_s=60)
        async with client.work(box, lambda _: {"scan": mq9.File(content, name="scan.bin")}):
            task = await client.submit(box, "scan")
            await task.result()
        page = f"/v1/pages/{await task.token()}"
    return http.download(http.get(page)["result"]["scan"]["$object"] | {"mailbox": page})


def repair_a_task(site: ServerProcess, http: Http) -> None:
    http.create("repairs")
    task = http.submit("repairs", KEY)
    (message,) = http.fetch("repairs")
    pause = {"fence": message["fence"], "pause": PAUSE}
    with site.raw() as worker:
        worker.call(f"$mq9.AI.TASK.UPDATE.repairs.{message['task']}".encode(), pause)
    paused = http.get(task)
    assert paused["waiting"]["decisions"] == ["accept", "run"]
    decision = {"decision": "run", "if_generation": paused["generation"]}
    assert [http.post(f"{task}/decide", decision).status for _ in range(2)] == [200, 409]
    http.post(f"{task}/cancel")
    http.post(f"{task}/correct?keep_steps=true", b"corrected")
    assert [each["payload"] for each in http.fetch("repairs")] == ["corrected"]


def test_each_described_operation_works(site: ServerProcess, http: Http) -> None:
    http.create("all")
    assert [http.post("all/messages", b"x", KEY).get("duplicate") for _ in range(2)] == [None, True]
    (message,) = http.fetch("all", num_msgs=9)
    assert not http.fetch("all")
    assert [http.ack("all", message, each).status for each in (KEY, KEY, None)] == [200, 200, 409]

    address = asyncio.run(register(site, "Poem Writer", "writes poems"))
    best = http.post("/v1/tasks?capability=writes%0D%0Apoems", {"about": "rain"})
    assert http.get("/v1/route?capability=writes+poems")["mail_address"] == address
    assert http.post(f"{address}/tasks/{best['task']}/cancel").status == 200
    task = http.submit("Poem%20Writer", KEY)
    assert task == http.submit(address, KEY)
    waiting = http.begin(f"{task}?max_wait_ms=60000")
    with http.follow(task) as stream:
        fence = http.fetch(address)[0]["fence"]
        http.post(
            f"{task}/update",
            {"fence": fence, "state": "input-required", "event": {"text": "rhymes?"}},
        )
        assert read_reply(waiting)["state"] == "input-required"
        assert next(each for each in stream if each.kind == "question").data["value"][
            "question"
        ] == {"text": "rhymes?"}
        page = "/v1/pages/" + http.post(f"{task}/token", {"may_answer": True})["token"]
        assert [
            http.post(f"{each}/answer", {"answer": True}, KEY).status for each in (task, page)
        ] == [200, 200]
        (answer,) = http.fetch(address)
        assert answer["payload"] == "true"
        http.post(f"{task}/output", {"fence": answer["fence"], "number": 1, "parts": ["Rain\n"]})
        assert next(each for each in stream if each.kind == "part").data["value"] == "Rain\n"
        http.post(
            f"{task}/subtasks",
            {"fence": answer["fence"], "key": "review", "to": "Poem Writer", "input": "Rain"},
        )
        http.post(f"{task}/signals/stop")
        done = {"state": "completed", "result": {"lines": 1}, "steps": [{"name": "write"}]}
        http.post(f"{task}/update", {"fence": answer["fence"], **done})
        assert list(stream)[-1].data["result"] == http.get(task)["result"] == {"lines": 1}
    assert [http.get(f"{task}/{each}")[each][0]["name"] for each in ("steps", "signals")] == [
        "write",
        "stop",
    ]
    with http.follow(page) as stream:
        assert list(stream)[-1].data["result"] == http.get(page)["result"] == {"lines": 1}
    http.post(f"{address}/tasks/{best['task']}/retry")
    for path, body in (("search", {}), ("count", {}), ("bulk", {"action": "retry"})):
        http.post(f"{address}/task-{path}", {"filter": {"state": "open"}, **body})
    http.post(f"{task}/resume")
    repair_a_task(site, http)
    http.post(f"{task}/delete")
    assert http.download(send_file(site, http, "all", b"poem")) == b"poem"
    assert asyncio.run(download_result(site, http, b"scan")) == b"scan"
    assert http.used == {
        each["operationId"] for path in DESCRIPTION["paths"].values() for each in path.values()
    }


def test_routing_has_options_and_reasons(site: ServerProcess, http: Http) -> None:
    address = asyncio.run(register(site, "roofer", "repairs roofs"))
    path = "/v1/tasks?capability=repairs+roofs&min_confidence=0.6&wait_for_offline=true"
    [name] = {http.post(path, b"leak", KEY)["task"] for _ in range(2)}
    task = f"{address}/tasks/{name}"
    assert [http.get(task)["routing"][each] for each in ("agent", "min_confidence")] == [
        "roofer",
        0.6,
    ]
    child = {
        "fence": http.fetch(address)[0]["fence"],
        "key": "k",
        "to": {"capability": "repairs roofs"},
        "input": "tile",
    }
    assert http.post(f"{task}/subtasks", child)["mail_address"] == address
    assert http.post(f"{path}&tags=eu", b"leak")["code"] == "NO_AGENT"
    assert http.post(path, b"leak", {"mq9-agent-filter": "{}"})["code"] == "INVALID_HEADER"
    nearest = http.get("/v1/route?capability=paints+fences+walls+doors+roofs&min_confidence=0.99")[
        "candidates"
    ][0]
    assert (nearest["agent"], nearest["verdict"]) == ("roofer", "below_threshold")


def test_download_has_all_parts_or_fails(site: ServerProcess, http: Http) -> None:
    http.create("scans")
    content = random.Random(1).randbytes(4 * PAYLOAD_MAX)
    reference = send_file(site, http, "scans", content)
    assert (reference["parts"] > 1, http.download(reference)) == (True, content)
    with pytest.raises((IncompleteRead, ConnectionError)):
        http.download(reference | {"parts": reference["parts"] + 1})
    paths = [
        f"scans/objects/{'0' * 32}?parts=1",
        "scans/objects/x?parts=1",
        f"scans/objects/{reference['id']}",
    ]
    assert [http.get(each).status for each in paths] == [404, 400, 400]


def test_each_array_of_the_description_has_items() -> None:
    arrays: list[Any] = []
    json.loads(
        json.dumps(DESCRIPTION),
        object_hook=lambda each: arrays.append(each) if each.get("type") == "array" else each,
    )
    assert {"items" in each for each in arrays} == {True}


def test_description_is_valid(http: Http) -> None:
    from openapi_spec_validator import validate  # noqa: PLC0415  # a slow import

    validate(dict(http.get("/openapi.json")))
    assert http.get("/openapi.json") == DESCRIPTION


def test_stream_continues_after_each_id_and_follows_a_move(http: Http) -> None:
    http.create("first")
    http.create("second")
    task = http.submit("first", {"mq9-alternatives": "second"})
    moved = task.replace("first", "second", 1)
    waiting = http.begin(f"{task}?max_wait_ms=60000")
    with http.follow(task) as live:
        http.post(f"{task}/update", {"fence": http.fetch("first")[0]["fence"], "state": "rejected"})
        fence = http.fetch("second", max_wait_ms=20_000)[0]["fence"]
        http.post(f"{moved}/output", {"fence": fence, "number": 1, "parts": [{"a": 1}, {"b": 2}]})
        http.post(f"{moved}/update", {"fence": fence, "state": "completed", "result": 7})
        events = list(live)
    assert [each.data["value"] for each in events if each.kind == "part"] == [{"a": 1}, {"b": 2}]
    assert [
        (each["result"], each["mail_address"]) for each in (events[-1].data, read_reply(waiting))
    ] == [(7, "second")] * 2
    for index, last in enumerate(events[:-1], 1):
        with http.follow(task, last.id) as rest:
            assert sorted(str(each.data) for each in rest) == sorted(
                str(each.data) for each in events[index:]
            )
    assert http.get(f"{task}/events", {"Last-Event-ID": events[-1].id}).status == 204


def test_wait_ends_with_its_time_or_the_next_event(http: Http) -> None:
    http.create("waits")
    task = http.submit("waits")
    assert http.get(f"{task}?max_wait_ms=20")["state"] == "submitted"
    waiting = http.begin(f"{task}?max_wait_ms=60000&after=1")
    http.fetch("waits")
    assert [each["state"] for each in read_reply(waiting)["events"]] == ["working"]


def test_only_the_headers_of_the_message_are_stored(http: Http) -> None:
    box = http.post("/v1/mailboxes")["mail_address"]
    http.post(f"{box}/messages", b"5", {"Content-Type": "application/json; charset=utf-8"})
    headers = {
        "Mq9-Priority": "urgent",
        "mq9-header-Color": "red",
        "Cookie": "a=b",
        "mq9-header-mq9-from": "boss",
    }
    http.post(f"{box}/messages", iter([b"\xff", b"\0"]), headers)
    assert http.post(f"{box.partition('~')[0]}/fetch", {"group_name": "g"}).status == 404
    assert [(each["payload"], each["headers"]) for each in http.fetch(box, num_msgs=2)] == [
        ("/wA=", {"mq9-priority": "urgent", "Color": "red"}),
        ("5", {"mq9-type": "json"}),
    ]


def test_client_that_has_gone_gets_no_lease(http: Http) -> None:
    http.create("gone")
    waiting = http.begin("gone/fetch", {"group_name": "g", "max_wait_ms": 60_000})
    assert not http.fetch("gone")
    waiting.close()
    assert not http.fetch("gone")
    http.post("gone/messages", b"x" * PAYLOAD_MAX)
    assert [len(each["payload"]) for each in http.fetch("gone")] == [PAYLOAD_MAX]


def test_unfinished_bodies_have_a_limit(http: Http) -> None:
    http.create("full")
    with ExitStack() as uploads:
        for _ in range(60):
            uploads.enter_context(
                closing(http.begin("full/messages", b"x", {"Content-Length": str(PAYLOAD_MAX)}))
            )
        assert http.post("full/messages", b"small").status == 200
        assert http.post("full/messages", b"x" * PAYLOAD_MAX).status == 429
    assert len(http.fetch("full", num_msgs=9)) == 1
    assert http.post("full/messages", b"x" * PAYLOAD_MAX).status == 200


MISTAKES: list[tuple[str, Any, dict[str, str], int, str]] = [
    ("nobody/messages", b"x", {}, 404, "nobody"),
    ("a%20b%0D%0A%ff/messages", b"x", {}, 404, "does not exist"),
    ("box/tasks/a.b", None, {}, 404, "task a.b"),
    ("box/tasks/unknown/events", None, {}, 404, "task unknown"),
    ("box/tasks/unknown/events", None, {"Last-Event-ID": "7"}, 400, "Last-Event-ID"),
    ("box/tasks/x?max_wait_ms=soon", None, {}, 400, "max_wait_ms"),
    ("box/tasks", b"x", {"mq9-task": "abc"}, 400, "always opens"),
    ("box/messages?priority=urgent", b"x", {}, 400, "priority"),
    ("box/messages", b"x" * (PAYLOAD_MAX + 1), {}, 413, "too large"),
    ("box/messages", [b"x" * PAYLOAD_MAX, b"x"], {}, 413, "too large"),
    ("box/messages", b"x", {"Content-Encoding": "gzip"}, 400, "compression"),
    ("box/fetch", None, {}, 405, "POST"),
    ("box/fetch", {"group": "g"}, {}, 400, "unknown field `group`"),
    ("box/fetch", b"group_name=g", {}, 400, "JSON"),
    ("box/tasks/x/answer", b'{"answer":' + b"[" * 100_000, {}, 400, "invalid request"),
    ("box/ack", {"group_name": "g", "msg_id": 1}, {}, 400, "fence"),
    ("/v1/mailboxes", {"name": "box"}, {}, 409, "exists"),
    ("/v1/mailboxes", {"name": "box", "exist_ok": True, "key_limit": 7}, {}, 400, "not 7"),
    ("/v1/mailboxes", {"name": "a b", "public": True}, {}, 400, "invalid"),
    ("/v1/tasks", b"x", {}, 400, "capability"),
    ("/", None, {}, 404, "/openapi.json"),
    ("box/messages", b"x", {"Origin": "https://page.test"}, 403, "web pages"),
    ("box/messages", b"x", {"Origin": "null"}, 403, "web pages"),
    ("box/tasks/x", None, {"Sec-Fetch-Site": "same-site"}, 403, "web pages"),
    ("box/tasks/x", None, {"Host": "page.test"}, 403, "--http-allowed-hosts"),
    (
        "box/tasks/x",
        None,
        {"Host": "page.test", "Authorization": "Bearer any"},
        403,
        "--http-allowed-hosts",
    ),
    ("box/tasks/x", None, {"Host": "mq9.test:80", "Sec-Fetch-Site": "none"}, 404, "task x"),
]


def test_mistakes_get_a_reason_and_store_nothing(http: Http) -> None:
    for path, body, headers, status, text in MISTAKES:
        reply = http.post(path, body, headers)
        assert (reply.status, text in reply["error"]) == (status, True), (path, headers, reply)
    assert not http.fetch("box")


def test_malformed_request_is_not_logged(site: ServerProcess, http: Http) -> None:
    with socket.create_connection(("127.0.0.1", http.port), TIMEOUT_S) as link:
        link.sendall(b"GET / HTTP/1.1\r\nAuthorization Bearer sesame\r\n\r\n")
        assert b" 400 " in link.recv(100)
    assert "sesame" not in site.log


def test_examples_of_the_manual(site: ServerProcess, http: Http, tmp_path: Path) -> None:
    page = tmp_path / "http.md"
    page.write_text(
        (ROOT / "docs" / "connect" / page.name).read_text().replace(":8080", f":{http.port}")
    )
    run_page(page, site, tmp_path)
