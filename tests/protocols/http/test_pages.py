"""What the token of a task permits, and what it does not."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import mq9
from tests.conftest import MakeServer
from tests.protocols.http.client import Http
from tests.support.server import ServerProcess
from tests.support.tenants import key_of, tenant_lines, user_line, write_document

pytestmark = pytest.mark.slow
ORIGIN = "https://app.example"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    server = ServerProcess(
        tmp_path_factory.mktemp("site"), http_port=0, http_allowed_origins="HTTPS://App.example/"
    ).start()
    try:
        yield server
        server.check_idle()
    finally:
        assert server.stop() == 0
    server.check_log()


@pytest.fixture
def http(site: ServerProcess) -> Http:
    return Http(site.values["http_port"])


def asking_task(http: Http, box: str) -> str:
    http.create(box)
    task = http.submit(box, {"mq9-session": box})
    (message,) = http.fetch(box)
    http.post(f"{task}/output", {"fence": message["fence"], "number": 1, "parts": ["Dear "]})
    question = {"state": "input-required", "event": "Send it?", "ask": {"type": "boolean"}}
    assert http.post(f"{task}/update", {"fence": message["fence"], **question}).status == 200
    return task


def page_of(http: Http, task: str, **fields: Any) -> str:
    return f"/v1/pages/{http.post(f'{task}/token', fields)['token']}"


def test_page_reads_and_answers_without_the_id(http: Http) -> None:
    task = asking_task(http, "letters")
    page, task_id = page_of(http, task, may_answer=True), task.rpartition("/")[2]
    asked = http.get(page)
    (question,) = asked["questions"]
    assert (question["question"], question["type"]) == ("Send it?", "boolean")
    wrong = http.post(f"{page}/answer", {"id": question["id"], "answer": "yes"})
    assert (
        wrong.status,
        http.post(f"{page}/answer", {"id": question["id"], "answer": True}).status,
    ) == (400, 200)
    (message,) = http.fetch("letters")
    http.post(f"{task}/update", {"fence": message["fence"], "state": "completed", "result": "sent"})
    with closing(http.begin(f"{page}/events")) as link, link.getresponse() as response:
        stream = response.read().decode()
    late = http.post(f"{page}/answer", {"answer": False})
    assert ('"result":"sent"' in stream, http.get(page)["result"], late.status) == (
        True,
        "sent",
        409,
    )
    seen = json.dumps([page, asked, wrong, stream, late, http.get(page)])
    assert (
        task_id in seen,
        "letters" in seen.replace(page, ""),
        "work" in seen.replace("working", ""),
    ) == (False, False, False)


def test_page_gets_only_the_class_of_an_exception(http: Http) -> None:
    http.create("forecasts")
    task = http.submit("forecasts")
    (message,) = http.fetch("forecasts")
    reason = "the step get has failed in try 1: ReadTimeout: ?key=93f1"
    http.post(f"{task}/update", {"fence": message["fence"], "state": "failed", "reason": reason})
    page = page_of(http, task)
    with closing(http.begin(f"{page}/events")) as link, link.getresponse() as response:
        stream = response.read().decode()
    for seen in (stream, json.dumps(http.get(page))):
        assert ("93f1" in seen, "ReadTimeout" in seen) == (False, True)
    assert http.get(task)["reason"] == reason


def test_token_only_reads_by_default(http: Http) -> None:
    task = asking_task(http, "readers")
    page = page_of(http, task)
    assert http.post(f"{page}/answer", {"answer": True})["code"] == "FORBIDDEN"
    assert [
        http.post(f"{page}/{each}").status for each in ("cancel", "token", "signals/go", "retry")
    ] == [405] * 4
    assert http.get(page)["state"] == "input-required"


def test_changed_token_is_not_valid(http: Http) -> None:
    first, second = (page_of(http, asking_task(http, box)) for box in ("one", "two"))
    address, _, permit = first.partition(".")
    other_letter = "A" if permit[20] != "A" else "B"
    changed = [
        f"{address}.{permit[:20]}{other_letter}{permit[21:]}",
        f"{second.partition('.')[0]}.{permit}",
        f"/v1/pages/bm9ib2R5.{permit}",
        *(f"{address}{rest}" for rest in ("", ".", ".AA", f".{permit}.", ".%C3%A4")),
    ]
    assert {(each.status, each["error"]) for each in map(http.get, changed)} == {
        (401, http.get("/v1/pages/x")["error"])
    }


def test_token_expires_also_during_a_stream(http: Http) -> None:
    task = asking_task(http, "short")
    page = page_of(http, task, ttl_ms=500)
    with closing(http.begin(f"{page}/events")) as link, link.getresponse() as response:
        assert "event: end" not in response.read().decode()
    assert "has expired" in http.get(page)["error"]
    assert [http.post(f"{task}/token", {"ttl_ms": each}).status for each in (0, 10**15)] == [
        400,
        400,
    ]


def test_token_ends_with_its_mailbox(site: ServerProcess, http: Http) -> None:
    page = page_of(http, asking_task(http, "again"))
    with mq9.connect_sync(site.url) as client:
        client.mailbox_remove("again")
    page_of(http, asking_task(http, "again"))
    assert http.get(page).status == 401


def test_only_named_origins_get_replies(http: Http) -> None:
    task = asking_task(http, "origins")
    page = page_of(http, task)
    allowed, other = (
        http.get(page, {"Origin": each}) for each in (ORIGIN, "https://app.example.evil")
    )
    assert (allowed.status, allowed.headers["Access-Control-Allow-Origin"]) == (200, ORIGIN)
    assert (other.status, other.headers["Access-Control-Allow-Origin"]) == (403, None)
    assert "--http-allowed-origins" in other["error"]
    assert http.get(task, {"Origin": ORIGIN}).status == 403


@pytest.mark.anyio
async def test_page_has_the_present_rights_of_its_user(
    start_server: MakeServer, tmp_path: Path
) -> None:
    lines = [*tenant_lines("acme"), user_line("anna", "acme"), user_line("bob", "acme")]
    server = start_server(
        http_port=0, token="operator", access_file=write_document(tmp_path / "access", lines)
    )
    browser, anna = (
        Http(server.values["http_port"]),
        Http(server.values["http_port"], key_of("anna")),
    )
    task = asking_task(anna, "jobs")
    page = page_of(anna, task, may_answer=True)
    assert browser.post(f"{task}/token").status == 401
    assert browser.post(f"{page}/answer", {"answer": True}).status == 200
    assert browser.get(page)["state"] == "submitted"
    async with mq9.connect(server.url, token="operator") as client:
        text = (await client.command("ACCESS.GET", fields={}))["document"]
        await client.command(
            "ACCESS.SET", fields={"previous": text, "document": text.replace(lines[-2], "")}
        )
    refusal = browser.get(page)
    assert (refusal.status in (401, 403), "anna" in refusal["error"]) == (True, False)


def test_only_a_typed_token_shows_the_results_of_tools(http: Http) -> None:
    http.create("typed")
    task = http.submit("typed")
    (message,) = http.fetch("typed")
    labels = [{"type": "tool_result", "value": "balance"}, {"source": "billing"}]
    http.post(
        f"{task}/output",
        {"fence": message["fence"], "number": 1, "parts": ["", "Done."], "labels": labels},
    )
    http.post(f"{task}/update", {"fence": message["fence"], "state": "completed", "result": 1})
    for typed in (False, True):
        with http.follow(
            f"/v1/pages/{http.post(f'{task}/token', {'typed': typed})['token']}"
        ) as events:
            shown = str(list(events))
        assert ("billing" in shown, "balance" in shown) == (True, typed)
