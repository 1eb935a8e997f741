"""The web console: its HTTP paths, logins through the monitoring port, and its pages in a real browser."""

import json
import re
import urllib.error
import urllib.request
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from websockets.sync.client import connect
from websockets.typing import Origin

from broker_node.monitor.console import FILES
from mq9.protocol.task_states import ASKING, ENDED
from tests.access.gateway_keys import DOCUMENT as TENANTS
from tests.access.gateway_keys import KEYS
from tests.broker.conftest import Host
from tests.cli.conftest import Cli
from tests.conftest import MakeServer
from tests.protocols.jetstream.sample_stream import fill
from tests.support.browser import Browser
from tests.support.console import (
    DOCUMENT,
    checked_command,
    chromium,
    click,
    confirm,
    fill_in,
    log_in,
    text_has,
)
from tests.support.server import ServerProcess

__all__ = ["DOCUMENT", "chromium"]  # a fixture, and the access document of `server`


def _get(url: str, **headers: str) -> tuple[int, str, Any]:
    """Status, body and headers."""
    try:
        with urllib.request.urlopen(  # noqa: S310  # our own server
            urllib.request.Request(url, headers=headers),  # noqa: S310  # our own server
            timeout=10,
        ) as reply:
            return reply.status, reply.read().decode(), reply.headers
    except urllib.error.HTTPError as failure:
        with failure:
            return failure.code, failure.read().decode(), failure.headers


def test_pages_permit_only_their_own_scripts(host: Host) -> None:
    url = host(monitor_port=0).monitor_url
    for path, kind in (("", "text/html"), ("app.js", "javascript"), ("style.css", "text/css")):
        status, body, headers = _get(f"{url}/console/{path}")
        assert (status, kind in headers["Content-Type"], headers["X-Content-Type-Options"]) == (
            200,
            True,
            "nosniff",
        )
        assert (
            "default-src 'none'; script-src 'self'; style-src 'self';"
            in headers["Content-Security-Policy"]
        )
        assert "frame-ancestors 'none'" in headers["Content-Security-Policy"]
        assert "://" not in body.replace("http://www.w3.org/2000/svg", ""), "no other host"
    for path in ("missing.js", "..%2fconsole.py", "%2e%2e/console.py", "console.py"):
        assert _get(f"{url}/console/{path}")[0] == 404


def test_console_has_the_task_states_of_the_protocol() -> None:
    lists = dict(re.findall(r"const (\w+) = (\[.*\]);", (FILES / "states.js").read_text()))
    assert {name: set(json.loads(text)) for name, text in lists.items()} == {
        "ASKING": ASKING,
        "ENDED": ENDED,
    }


def test_browsers_get_the_console_and_programs_the_list_of_pages(host: Host) -> None:
    url = host(monitor_port=0).monitor_url
    assert "<title>mq9</title>" in _get(url, Accept="text/html,*/*")[1]
    assert "/backlogz" in json.loads(_get(url)[1])["pages"]


@pytest.mark.parametrize(
    "origin", ["http://evil.example", "http://127.0.0.1:1", "http://localhost", "null"]
)
def test_other_web_pages_cannot_connect(host: Host, origin: str) -> None:
    url = host(monitor_port=0).monitor_url
    assert _get(f"{url}/console/connect", Origin=url)[0] == 200
    assert _get(f"{url}/console/connect", Origin=origin, Upgrade="websocket")[0] == 403


def test_open_port_demands_credentials(host: Host) -> None:
    hosted = host(monitor_port=0)
    for change, status in (
        ({"monitor_host": "192.0.2.1"}, 403),
        ({"monitor_host": "192.0.2.1", "open": True}, 200),
        ({"tls_verify": True}, 403),
    ):
        # the server listens only on localhost
        hosted.server.clients.settings = replace(hosted.settings, **change)
        assert _get(f"{hosted.monitor_url}/console/connect")[0] == status


def _exchange(url: str, login: dict[str, str], *commands: str) -> str:
    """Log in as the console does, send commands, and return what the broker sends until it has replied to all."""
    with connect(f"{url.replace('http', 'ws')}/console/connect", origin=Origin(url)) as opened:
        opened.send(
            f"CONNECT {json.dumps(login)}\r\nSUB _INBOX.> 1\r\n{''.join(commands)}".encode()
        )
        received = ""
        while received.count("MSG _INBOX") < len(commands) and "-ERR" not in received:
            received += bytes(opened.recv(10, decode=False)).decode()
        return received


@pytest.mark.slow
@pytest.mark.server(monitor_port=0)
def test_a_login_has_the_grants_of_its_user(server: ServerProcess) -> None:
    create = [
        f'PUB $mq9.AI.MAILBOX.CREATE _INBOX.{name} {len(name) + 11}\r\n{{"name":"{name}"}}\r\n'
        for name in ("letters.in", "orders.in")
    ]
    assert "Authorization Violation" in _exchange(
        server.monitor_url, {"user": "anna", "pass": "wrong"}, *create
    )
    reply = _exchange(server.monitor_url, {"user": "anna", "pass": "a secret"}, *create)
    assert '"mail_address":"letters.in"' in reply
    assert "anna may not manage orders.in" in reply


# --- In a browser -----------------------------------------------------------------------------------------------------


def _select(*labels: str) -> str:
    """Click the check boxes of messages or tasks."""
    return ";".join(
        f"""document.querySelector('[aria-label="Select {label}"]').click()""" for label in labels
    )


@pytest.mark.server(monitor_port=0)
@pytest.mark.slow
def test_person_logs_in_and_answers_an_agent(chromium: Browser, server: ServerProcess) -> None:
    login: dict[str, Any] = {"user": "boss", "pass": "b secret"}
    boss = server.raw(**login)
    checked_command(boss, "MAILBOX.CREATE", {"name": "research"})
    task = checked_command(boss, "MSG.SEND.research", b"which study?", mq9_task="new")["task"]
    (message,) = checked_command(
        boss,
        "MSG.FETCH.research",
        {"group_name": "g", "deliver": "earliest", "config": {"fence": True}},
    )["messages"]
    checked_command(
        boss,
        f"TASK.UPDATE.research.{task}",
        {"fence": message["fence"], "state": "input-required", "event": "Which year?"},
    )

    chromium.open(f"{server.monitor_url}/")
    # visible without a login, but not its name
    chromium.wait_for(text_has("1 task waits for an answer in mailbox"))
    chromium.run(click("Log in", "header"))
    for password in ("wrong", "b secret"):
        chromium.run(fill_in("user", "boss"))
        chromium.run(fill_in("secret", password))
        chromium.run("document.querySelector('dialog [name=secret]').focus()")
        chromium.press("Enter", 13)
        if password == "wrong":
            chromium.wait_for(
                "document.querySelector('dialog').innerText.includes('The credentials are wrong')"
            )
    chromium.wait_for(text_has("1 task waits for an answer in research"))
    chromium.wait_for(click("Answer"))
    chromium.wait_for(text_has("Which year?"))
    chromium.wait_for(click(task[:8]))
    chromium.wait_for(text_has("Events"))
    chromium.run(click("Answer"))
    chromium.run(fill_in("answer", "2024"))
    chromium.run(click("Send the answer", "dialog"))
    chromium.wait_for(text_has("2024"))
    events = checked_command(boss, f"TASK.GET.research.{task}")["events"]
    assert events[-1]["message"]["payload"] == "2024"
    assert not [
        entry
        for entry in chromium.log
        if "Content Security Policy" in entry or "exceptionThrown" in entry
    ]


@pytest.mark.slow
def test_payloads_are_shown_as_text(chromium: Browser, start_server: MakeServer) -> None:
    server = start_server(monitor_port=0)
    client = server.raw()
    checked_command(
        client,
        "MAILBOX.CREATE",
        {"name": "box", "desc": "<img src=x onerror='window.attacked = 1'>"},
    )
    payloads = [
        b"<script>window.attacked = 1</script>",
        b"\x1b[2J\xe2\x80\xaegnp.exe",
        b'{"id":9007199254740993}',
        b"\xff\x00",
        b"x" * 50_000,
    ]
    for payload in payloads:
        checked_command(client, "MSG.SEND.box", payload, X_Note="<b>bold</b>")
    chromium.open(f"{server.monitor_url}/console/#/mailbox/box")
    chromium.wait_for(text_has("5 messages"))
    chromium.run("document.querySelectorAll('details').forEach((each) => (each.open = true))")
    chromium.wait_for("document.querySelectorAll('main pre').length === 5")
    shown = chromium.run(
        "[...document.querySelectorAll('main pre')].map((each) => each.textContent).reverse()"
    )
    assert shown[:3] == [
        payloads[0].decode(),
        "U+001B[2JU+202Egnp.exe",
        '{\n  "id": 9007199254740993\n}',
    ]
    assert shown[3].startswith("000000  ff 00")
    assert len(shown[4]) == 4000
    assert chromium.run(
        "window.attacked === undefined && !document.querySelector('main img, main script, main td b')"
    )


@pytest.mark.slow
def test_person_returns_dead_letters_and_deletes_messages(
    chromium: Browser, start_server: MakeServer
) -> None:
    server = start_server(monitor_port=0)
    client = server.raw()
    checked_command(
        client, "MAILBOX.CREATE", {"name": "orders", "max_deliver": 1, "dead_letter": "failed"}
    )
    checked_command(client, "MAILBOX.CREATE", {"name": "talk"})
    checked_command(client, "MSG.SEND.talk", b"an earlier message")
    options = {
        "mq9_key": "k",
        "mq9_ttl": "900",
        "mq9_attempt_timeout": "300",
        "mq9_session": "talk",
        "mq9_context": "1024",
    }
    checked_command(client, "MSG.SEND.orders", b"\xff an order", mq9_tags="eu,gift", **options)
    checked_command(client, "MSG.FETCH.orders", {"group_name": "g", "deliver": "earliest"})
    checked_command(
        client,
        "MSG.ACK.orders",
        {"group_name": "g", "msg_id": 1, "outcome": "dead", "reason": "no stock"},
    )
    chromium.open(f"{server.monitor_url}/console/#/mailbox/failed")
    chromium.wait_for(text_has("orders: no stock"))
    chromium.run(click("Return all dead letters"))
    chromium.run(confirm())
    chromium.wait_for(text_has("0 messages"))
    (message,) = checked_command(
        client, "MSG.FETCH.orders", {"group_name": "g", "encoding": "base64"}
    )["messages"]
    assert (message["payload"], message["tags"]) == ("/yBhbiBvcmRlcg==", ["eu", "gift"])
    assert (
        message["key"],
        message["expires_at"] > 0,
        message["headers"]["mq9-attempt-timeout"],
    ) == ("k", True, "300")
    assert "an earlier message" in message["headers"]["mq9-context"]
    chromium.open(f"{server.monitor_url}/console/#/mailbox/orders")
    chromium.wait_for(text_has("1 message"))
    chromium.run(click("Delete all messages"))
    chromium.run(confirm())
    chromium.wait_for(text_has("0 messages"))
    assert checked_command(client, "MSG.QUERY.orders")["messages"] == []


@pytest.mark.slow
def test_operator_of_the_machine_sees_the_names_of_mailboxes(
    chromium: Browser, start_server: MakeServer
) -> None:
    server = start_server(monitor_port=0)
    checked_command(server.raw(), "MAILBOX.CREATE", {"name": "secret.name"})
    chromium.open(f"{server.monitor_url}/console/#/mailboxes")
    chromium.wait_for(text_has("run “mq9 console”"))
    assert not chromium.run(text_has("secret.name"))
    link = (
        Cli(None)
        .ok("console", "--data-dir", str(server.data_dir), "--monitor", server.monitor_url)
        .out.strip()
    )
    chromium.open("about:blank")
    chromium.open(link)
    chromium.wait_for("document.querySelector('#user').innerText === 'Log out operator'")
    assert "key" not in chromium.run("location.href")
    chromium.run("location.hash = '#/mailboxes'")
    chromium.wait_for(text_has("secret.name"))
    chromium.run("location.hash = '#/search/RET.NA'")
    chromium.wait_for(text_has("1 mailbox with “RET.NA”"))


@pytest.mark.slow
def test_overview_shows_all_kinds_of_problems(chromium: Browser, start_server: MakeServer) -> None:
    """A long list of questions hides neither failed tasks nor dead letters."""
    server = start_server(monitor_port=0)
    client = server.raw()
    for number in range(10):
        checked_command(client, "MAILBOX.CREATE", {"name": f"ask{number}"})
        task = checked_command(client, f"MSG.SEND.ask{number}", b"x", mq9_task="new")["task"]
        fetch = {"group_name": "g", "deliver": "earliest", "config": {"fence": True}}
        (message,) = checked_command(client, f"MSG.FETCH.ask{number}", fetch)["messages"]
        state = "input-required" if number else "failed"
        checked_command(
            client,
            f"TASK.UPDATE.ask{number}.{task}",
            {"fence": message["fence"], "state": state, "reason": "no data"},
        )
    checked_command(
        client, "MAILBOX.CREATE", {"name": "orders", "max_deliver": 1, "dead_letter": "dead"}
    )
    checked_command(client, "MSG.SEND.orders", b"an order")
    checked_command(client, "MSG.FETCH.orders", {"group_name": "g", "deliver": "earliest"})
    checked_command(client, "MSG.ACK.orders", {"group_name": "g", "msg_id": 1, "outcome": "dead"})
    chromium.open(Cli(None).ok("console", "--data-dir", str(server.data_dir)).out.strip())
    chromium.wait_for(text_has("11 things need your attention"))
    assert chromium.run(text_has("1 dead letter"))
    chromium.wait_for(text_has("1 task has failed in ask0"))
    assert chromium.run("document.querySelectorAll('.todo li').length") == 8
    chromium.run(click("Show all 11"))
    chromium.wait_for("document.querySelectorAll('.todo li').length === 11")
    chromium.run(click("See why"))
    chromium.wait_for(text_has("no data"))
    assert not chromium.run("document.querySelector('main').inert")


@pytest.mark.slow
@pytest.mark.server(monitor_port=0)
def test_people_review_messages_in_quarantine(chromium: Browser, server: ServerProcess) -> None:
    login: dict[str, Any] = {"user": "boss", "pass": "b secret"}
    boss = server.raw(**login)
    checked_command(boss, "MAILBOX.CREATE", {"name": "letters.in"})
    for number in range(1, 6):
        assert checked_command(boss, "MSG.SEND.letters.in", b"%d: 4111 1111 1111 1111" % number)[
            "quarantined"
        ]

    def numbers_in(address: str) -> list[str]:
        return [
            each["payload"][0]
            for each in checked_command(boss, f"MSG.QUERY.{address}", {"encoding": "text"})[
                "messages"
            ]
        ]

    log_in(chromium, server, "boss", "/600")
    chromium.wait_for(text_has("5 messages wait for a review in review"))
    assert chromium.run(text_has("1 thing needs your attention"))

    log_in(chromium, server, "anna", "mailbox/review")  # she is not in unless=
    chromium.wait_for(text_has("card (1) found in a message of boss to letters.in"))
    chromium.run(_select("message 2"))
    chromium.run(click("Release", ".selection"))
    chromium.run(confirm())
    chromium.wait_for(
        "document.querySelector('dialog').innerText.includes('1 not released: content policy: card')"
    )
    assert (numbers_in("review"), numbers_in("letters.in")) == (list("12345"), [])

    log_in(chromium, server, "rita", "mailbox/review")
    for verb, ids, left in (("Release", (2, 4), 3), ("Reject", (1,), 2)):
        chromium.wait_for(f"document.querySelector('[aria-label=\"Select message {ids[0]}\"]')")
        chromium.run(_select(*(f"message {each}" for each in ids)))
        chromium.run(click(verb, ".selection"))
        chromium.run(confirm())
        chromium.wait_for(
            f"document.querySelectorAll('.message').length === {left} && !document.querySelector('dialog').open"
        )
    assert (numbers_in("review"), sorted(numbers_in("letters.in"))) == (list("35"), list("24"))
    chromium.run(click("Release all quarantined messages"))
    chromium.run(confirm())
    chromium.wait_for(text_has("No messages here"))
    assert sorted(numbers_in("letters.in")) == list("2345")


@pytest.mark.slow
@pytest.mark.server(monitor_port=0)
def test_person_answers_tasks_of_several_mailboxes(
    chromium: Browser, server: ServerProcess
) -> None:
    """One of the tasks ends while the person writes the answer."""
    login: dict[str, Any] = {"user": "boss", "pass": "b secret"}
    boss = server.raw(**login)
    tasks = {}
    for box in ("one", "two", "late", "broken"):
        checked_command(boss, "MAILBOX.CREATE", {"name": box})
        tasks[box] = checked_command(boss, f"MSG.SEND.{box}", b"x", mq9_task="new")["task"]
        fetch = {"group_name": "g", "deliver": "earliest", "config": {"fence": True}}
        (message,) = checked_command(boss, f"MSG.FETCH.{box}", fetch)["messages"]
        update = (
            {"state": "failed", "reason": "no data"}
            if box == "broken"
            else {"state": "input-required", "event": "Which year?"}
        )
        checked_command(
            boss, f"TASK.UPDATE.{box}.{tasks[box]}", {"fence": message["fence"], **update}
        )
    log_in(chromium, server, "boss", "tasks")
    chromium.wait_for("document.querySelectorAll('main tbody input').length === 3")
    chromium.run("document.querySelector('.selection input').click()")
    chromium.run(click("Answer", ".selection"))
    assert "3 \u00d7 Which year?" in chromium.run("document.querySelector('dialog').innerText")
    checked_command(boss, f"TASK.CANCEL.late.{tasks['late']}", {})
    chromium.run(fill_in("answer", "2024"))
    chromium.run(confirm())
    chromium.wait_for(
        "document.querySelector('dialog').innerText.includes('2 tasks answered.\\n1 not answered')"
    )
    for box in ("one", "two"):
        assert (
            checked_command(boss, f"TASK.GET.{box}.{tasks[box]}")["events"][-1]["message"][
                "payload"
            ]
            == "2024"
        )
    chromium.run("location.hash = '#/tasks//failed'")
    chromium.wait_for(text_has("no data"))
    chromium.run(_select(f"task {tasks['broken']}"))
    chromium.run(click("Delete", ".selection"))
    chromium.run(confirm())
    chromium.wait_for(text_has("No failed tasks"))
    chromium.run("location.hash = '#//600'")
    chromium.wait_for(
        "document.querySelector('svg .line').getAttribute('d') && document.querySelector('.times span')"
    )
    assert not [
        entry
        for entry in chromium.log
        if "Content Security Policy" in entry or "exceptionThrown" in entry
    ]


@pytest.mark.slow
def test_person_reads_and_removes_a_stream(chromium: Browser, start_server: MakeServer) -> None:
    server = start_server(monitor_port=0)
    fill(server.raw(), "ORDERS")
    chromium.open(f"{server.monitor_url}/console/#/mailboxes")
    chromium.wait_for(click("Streams"))
    chromium.wait_for(text_has("Streams and buckets"))
    chromium.wait_for(click("ORDERS"))
    for text in ("This stream stores ORDERS.>", "workers", "3 messages", "ORDERS.2 text"):
        chromium.wait_for(text_has(text))
    assert not chromium.run(text_has("Send a message"))
    chromium.run(click("Remove the stream"))
    chromium.run(confirm())
    chromium.wait_for(text_has("No streams are visible"))


@pytest.mark.slow
def test_operator_and_tenant_see_a_task_that_keeps_deferring(
    chromium: Browser, start_server: MakeServer, tmp_path: Path
) -> None:
    (tmp_path / "access").write_text(TENANTS)
    server = start_server(access_file=str(tmp_path / "access"), monitor_port=0)
    client = server.raw(auth_token=KEYS["acme"][0])
    checked_command(client, "MAILBOX.CREATE", {"name": "orders"})
    task = checked_command(client, "MSG.SEND.orders", b"x", mq9_task="new")["task"]
    fetch = {"group_name": "g", "deliver": "earliest", "config": {"fence": True}}
    (message,) = checked_command(client, "MSG.FETCH.orders", fetch)["messages"]
    fence = {"fence": message["fence"]}
    notice = {"kind": "warning", "name": "card", "key": "kept error", "error": "name the error"}
    checked_command(client, f"TASK.UPDATE.orders.{task}", fence | {"steps": [notice]})
    delay = {"group_name": "g", "msg_id": message["msg_id"], "outcome": "release", "delay": 3600}
    checked_command(client, "MSG.ACK.orders", fence | delay)

    chromium.open(f"{server.monitor_url}/")
    chromium.wait_for(text_has("Log in first"))
    chromium.run(click("Log in", "header"))
    chromium.run(fill_in("secret", KEYS["acme"][0]))
    chromium.run(confirm())
    chromium.wait_for(text_has("keeps deferring"))
    chromium.open("about:blank")
    chromium.open(Cli(None).ok("console", "--data-dir", str(server.data_dir)).out.strip())
    chromium.wait_for(f"{text_has('keeps deferring')} && {text_has('acme.orders')}")


@pytest.mark.slow
def test_tenant_sees_its_own_things_by_name_and_nothing_else(
    chromium: Browser, start_server: MakeServer, tmp_path: Path
) -> None:
    (tmp_path / "access").write_text(TENANTS)
    server = start_server(access_file=str(tmp_path / "access"), monitor_port=0)
    for name, box in (("acme", "research"), ("beta", "rivals")):
        client = server.raw(auth_token=KEYS[name][0], name=f"{box} program")
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": f"{box}.open", "public": True})
        checked_command(client, f"MSG.SEND.{box}.open", b"unread")
        checked_command(client, "MAILBOX.CREATE", {"name": box})
        task = checked_command(client, f"MSG.SEND.{box}", b"which study?", mq9_task="new")["task"]
        fetch = {"group_name": "g", "deliver": "earliest", "config": {"fence": True}}
        fence = checked_command(client, f"MSG.FETCH.{box}", fetch)["messages"][0]["fence"]
        checked_command(
            client,
            f"TASK.UPDATE.{box}.{task}",
            {"fence": fence, "state": "input-required", "event": "Which year?"},
        )

    chromium.open(f"{server.monitor_url}/")
    chromium.wait_for(text_has("Log in first"))
    chromium.run(click("Log in", "header"))
    chromium.run(fill_in("secret", KEYS["acme"][0]))
    chromium.run(confirm())
    chromium.wait_for(text_has("1 task waits for an answer in research"))
    for page, text in (
        ("mailboxes", "2 mailboxes"),
        ("tasks", "Which year?"),
        ("brokers", "1 message in research.open"),
    ):
        chromium.run(f"location.hash = '#/{page}'")
        chromium.wait_for(text_has(text))
        chromium.wait_for("!/rivals|beta|Brokers/.test(document.body.innerText)")
    chromium.wait_for(click("Log out acme", "header"))
    chromium.wait_for(text_has("Log in first"))
