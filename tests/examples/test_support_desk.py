"""The support desk in a real browser: it works, and if it is broken, the console shows why within two clicks."""

import contextlib
import json
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker_node.access.rules.passwords import hash_password
from sdk.conformance.document_programs import source
from tests.examples.programs import EXAMPLES, TIMEOUT_S, user_environment
from tests.support.browser import Browser
from tests.support.console import checked_command, chromium, click, confirm, log_in, text_has  # noqa: F401  # a fixture
from tests.support.ports import free_ports
from tests.support.process import Process
from tests.support.server import ServerProcess

TASK_LINK = 'a[href*="task/"]'
GRANT = "desk may send specialist\n"
DOCUMENT = f"""\
user boss password={hash_password("b secret")}
user desk password={hash_password("d secret")}
boss may send, receive, manage >
boss may manage $mailboxes.>
boss may receive $mailboxes
anyone may receive $agents
boss may manage $access
desk may manage $agents.>
desk may receive, manage >
desk may send triage
desk may send digest
desk may send *.dead
{GRANT}"""
OUTPUT = "bill.pdf is a case for the specialist. We have read all 1200000 bytes."

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(180, func_only=True),
    pytest.mark.server(monitor_port=0, webhook_networks="localhost"),
]


class SupportDeskExample:
    """A copy of the example, and a person who uses its page and the console."""

    def __init__(self, tab: Browser, server: ServerProcess, folder: Path) -> None:
        shutil.copytree(
            EXAMPLES / "support-desk",
            folder,
            ignore=shutil.ignore_patterns("node_modules", "mq9-data"),
        )
        (folder / "node_modules").mkdir()
        (folder / "node_modules" / "mq9").symlink_to(source("js"))
        (port,) = free_ports(1)
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        variables = {
            "PORT": str(port),
            "PATH": path,
            "MQ9_USER": "desk",
            "MQ9_PASSWORD": "d secret",
        }
        login: dict[str, Any] = {"user": "boss", "pass": "b secret"}
        self.tab, self.server, self.boss, self.url = (
            tab,
            server,
            server.raw(**login),
            f"http://127.0.0.1:{port}",
        )
        self.process = Process(
            [str(folder / "start")], folder / "log", user_environment(server.url) | variables
        )

    def start(self) -> None:
        self.process.spawn()
        while "Running on" not in self.process.read_line(TIMEOUT_S):
            pass
        log_in(self.tab, self.server, "boss", "")
        self.wait_on("agents", f"{text_has('Sorts support')} && {text_has('Answers billing')}")

    def kill(self, program: str) -> None:
        """End one of the processes that `start` has started."""
        pid = self.process.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        (child,) = (
            each for each in children if program in Path(f"/proc/{each}/cmdline").read_text()
        )
        os.kill(int(child), signal.SIGKILL)

    def send(self, customer: str, subject: str, expected: str) -> None:
        """Send a ticket whose file is larger than a message, and wait for a text on its page."""
        self.tab.open(self.url)
        self.tab.wait_for("!location.search && ref.value")
        self.tab.run(f"""{{
            const form = document.forms[0], chosen = new DataTransfer();
            chosen.items.add(new File([new Uint8Array(1200000)], "bill.pdf"));
            [form.customer.value, form.subject.value, form.attachment.files] = ["{customer}", "{subject}", chosen.files];
            form.requestSubmit();
        }}""")
        self.tab.wait_for(
            f"location.search && document.body.innerText.includes({json.dumps(expected)})"
        )

    def wait_on(self, page: str, condition: str) -> None:
        """Open a page of the console, and load it again until the condition is true."""
        self.tab.open("about:blank")
        self.tab.open(f"{self.server.monitor_url}/console/#/{page}")
        # The old page runs on until the new one arrives, and a click on it would be lost.
        reload = "() => { window.isOld = true; location.reload() }"
        again = (
            f"document.querySelector('main h1') && (window.again ??= setTimeout({reload}, 1000))"
        )
        self.tab.wait_for(
            f"!window.isOld && (({condition}) ? !clearTimeout(window.again) : ({again}, false))"
        )

    def run_schedule(self) -> None:
        self.wait_on("schedules", click("Run now"))
        self.tab.run(confirm())
        self.tab.wait_for("!document.querySelector('dialog').open")

    def explains(self, problem: str, cause: str, link: str, *details: str) -> None:
        """The first page names the `problem`. One click shows the `cause`, and a click on `link` in its row the `details`."""
        for rows, text, target in (
            (".todo li", problem, "See why"),
            (f"main tbody tr:has({TASK_LINK})", cause, link),
        ):
            row = f"[...document.querySelectorAll('{rows}')].find(each => each.innerText.includes({json.dumps(text)}))"
            is_target = (
                f"each.matches('{target}')"
                if target == TASK_LINK
                else f"each.innerText.includes('{target}')"
            )
            click = f"![...{row}.querySelectorAll('a')].find(each => {is_target}).click()"
            if text is problem:
                self.wait_on("", row)
            self.tab.wait_for(click)
        self.tab.wait_for(" && ".join(map(text_has, details)))


@pytest.fixture
def desk(chromium: Browser, server: ServerProcess, tmp_path: Path) -> Iterator[SupportDeskExample]:  # noqa: F811
    desk = SupportDeskExample(chromium, server, tmp_path / "desk")
    try:
        desk.start()
        yield desk
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(desk.process.pid, signal.SIGKILL)
        desk.process.kill()
        sys.stderr.write(desk.process.log)


def test_tickets_are_answered_and_the_digest_wakes(desk: SupportDeskExample) -> None:
    desk.run_schedule()
    for button, refunded in (("Yes", "true"), ("No", "false")):
        desk.send("acme", "a refund", 'Approve "a refund"?')
        desk.tab.run(click(button, "#end"))
        desk.tab.wait_for(f"""end.innerText.includes('"refunded":{refunded}')""")
        assert desk.tab.run("output.innerText") == OUTPUT

    def events(after: str) -> list[str]:
        live = f"fetch('/live' + location.search, {{headers: {{'Last-Event-ID': '{after}'}}}}).then(reply => reply.text())"
        return str(desk.tab.run(live)).split("\n\n")

    whole = events("")
    assert events(whole[2].splitlines()[0].removeprefix("id: ")) == whole[3:]
    assert (
        desk.tab.run("fetch('/wake', {method: 'POST', body: '{}'}).then(reply => reply.status)")
        == 401
    )
    desk.wait_on("tasks/digest", text_has("completed"))
    desk.wait_on(
        "flows", r"/triage\s+→ specialist\s+\S+\s+2\s+2\s+0/.test(document.body.innerText)"
    )


def test_console_shows_five_causes_within_two_clicks(desk: SupportDeskExample) -> None:
    desk.send("acme", "a refund", "Approve")
    desk.send("acme", "a second ticket", "")
    desk.send("bolt", "a crash", "is failed: Error")
    desk.kill("specialist.js")
    desk.send("cora", "a question", "for the specialist.")
    desk.kill("web.py")
    desk.run_schedule()

    desk.explains(
        "failed in triage",
        "is failed: Error",
        TASK_LINK,
        "Why it failed",
        "↳ specialist",
        "the billing system is down",
        "Download bill.pdf",
    )
    desk.explains(
        "failed in specialist",
        "the billing system is down",
        TASK_LINK,
        "Attempt 2",
        "specialist.js:12",
    )
    desk.explains(
        "triage: another task holds the same fair key",
        "is in use",
        "See that task",
        "specialist asks",
        "a refund",
    )
    desk.explains(
        "specialist: no worker", "no worker", TASK_LINK, "Why it is waiting", "a question"
    )
    desk.explains(
        "digest: its webhook is failing",
        "cannot connect",
        "See the mailbox",
        f"{desk.url}/wake",
        "0 2 * * *",
    )
    desk.wait_on(
        "mailbox/triage", " && ".join(map(text_has, ("1 at a time", "5 per second", "acme\t1\t1")))
    )

    access = checked_command(desk.boss, "ACCESS.GET")["document"]
    checked_command(
        desk.boss, "ACCESS.SET", {"previous": access, "document": access.replace(GRANT, "")}
    )
    desk.wait_on(
        "tasks/triage/failed", f"!document.querySelector('main tbody {TASK_LINK}').click()"
    )
    desk.tab.wait_for(f"{text_has('Why it failed')} && {click('Retry')}")
    desk.tab.run(confirm())
    desk.tab.wait_for(
        "/^Why it failed.*may not/s.test(document.querySelector('.verdict').innerText)"
    )
    desk.explains("failed in triage", "desk may not send", TASK_LINK, "Why it failed", "agents.py")
