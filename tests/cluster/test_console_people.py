"""The console on a cluster and in a tenant: by keyboard, on a phone, with markup in the texts, and with axe-core."""

import asyncio
import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from mq9.cli.tasks.task_values import task_of
from tests.access.gateway_keys import DOCUMENT as TENANTS
from tests.access.gateway_keys import KEYS
from tests.cluster.cluster_server import ClusterServer
from tests.cluster.console_office import TURNS, Office, Review, office
from tests.interop.programs import Program, prepare
from tests.support.browser import Browser
from tests.support.console import DOCUMENT as USERS
from tests.support.console import chromium, click, confirm, fill_in, log_in, text_has

__all__ = ["chromium"]  # a fixture
pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(600)]

AXE = Program(
    "axe-core",
    "axe",
    ("node", "npm"),
    (("npm", "ci", "--loglevel=error", "--ignore-scripts", "--no-audit", "--no-fund"),),
    command=("{source}/node_modules/axe-core/axe.min.js",),
)
MARKUP = "<img src=x>"
REMARK = f"Übrigens {MARKUP}"  # Only in Python, \w matches its first letter.
ACCOUNT = 2**60 + 1
PHONE, DESKTOP = 390, 1100
TABS_MAX = 200


class Person:
    """Uses the console without a mouse."""

    def __init__(self, tab: Browser) -> None:
        self.tab = tab
        self.violations: list[str] = []
        self._axe = Path(prepare(AXE)[0]).read_text()

    def resize(self, width: int) -> None:
        size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        self.tab.call("Emulation.setDeviceMetricsOverride", **size)

    def visit(self, page: str, *texts: str) -> None:
        self.tab.run(
            f"document.querySelector('main').replaceChildren(); location.hash = '#/{page}'"
        )
        self.see(*texts)
        self.audit()

    def see(self, *texts: str) -> None:
        is_loaded = "document.querySelector('main:not([inert]) h1')"
        self.tab.wait_for(" && ".join((is_loaded, *map(text_has, texts))))

    def text(self, selector: str = "main") -> str:
        return str(self.tab.run(f"document.querySelector('{selector}').innerText"))

    def audit(self) -> None:
        if not self.tab.run("'axe' in window"):
            self.tab.run(f"{self._axe};0")
        self.violations += self.tab.run(
            "axe.run({resultTypes: ['violations'], preload: false}).then(found => found.violations"
            ".map(each => `${location.hash} ${each.id}: ${each.nodes[0].html}`))"
        )
        assert "cannot be shown" not in self.text()
        assert self.tab.run("!document.querySelector('main img, dialog img')")
        assert self.tab.run("document.documentElement.scrollWidth <= innerWidth"), self.text()

    def tab_to(self, label: str) -> None:
        has_label = (
            "(at => at.matches('a, button, summary, input, select, textarea') && "
            f"(at.labels?.[0] ?? at).innerText.startsWith({json.dumps(label)}))(document.activeElement)"
        )
        for _ in range(TABS_MAX):
            if self.tab.run(has_label):
                return
            self.tab.press("Tab", 9)
        pytest.fail(f"the keyboard does not reach {label!r} in: {self.text('body')}")

    def choose(self, label: str) -> None:
        self.tab_to(label)
        self.tab.press("Enter", 13)

    def write(self, label: str, text: str) -> None:
        self.tab_to(label)
        self.tab.run("document.activeElement.select()")
        self.tab.call("Input.insertText", text=text)

    def is_refused(self, problem: str) -> None:
        self.choose("Send the answer")
        assert self.text("dialog[open] .problem") == problem
        assert self.tab.run("document.activeElement.ariaInvalid") == "true"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ClusterServer]:
    (tmp_path / "access").write_text(f"{TENANTS}\n{USERS}")
    server = ClusterServer(tmp_path, access_file=str(tmp_path / "access"))
    try:
        yield server.start()
    finally:
        server.check_log()


def _read_the_lists(person: Person) -> None:
    for page, texts in {
        "tasks": ["Invoice Review", MARKUP],
        "inbox": ["Invoice Review asks", MARKUP],
        "mailboxes": ["Invoice Review", "Fraud Check (dead letters)"],
        "agents": ["Fraud Check", MARKUP],
        "workers": ["Invoice Review", "2.4.0", "idle", " ago"],
        "schedules": ["Fraud Check", "scan-9", "scan-11", "completed"],
        "": ["Invoice Review"],
    }.items():
        person.visit(page, *texts)
        assert not re.search(r"(fraud\.check|invoice\.review)\.\w+\s", person.text())
    for page in ("offsets", "streams"):
        person.visit(page)


def _answer_in_a_form(person: Person, work: Office) -> None:
    person.visit(f"task/{work.review.id}", f"right?{MARKUP}", "2 of 2 items done")
    assert task_of(work.client, person.text(".id")).id == work.review.id
    assert re.search(r"(?s)\nInput\n.*\nAttempts\n.*\nEvents\n", person.text())
    names = "[...document.querySelectorAll('.steps li b')].map(each => each.innerText)"
    assert person.tab.run(names) == [f"pages{MARKUP}", f"risk{MARKUP}"]
    person.choose("2 of 2 items")
    person.see("Item 2", "4 lines")

    person.choose("Answer")
    person.is_refused("verdict needs a value.")
    person.tab.press("ArrowDown", 40)
    for wrong, problem in (("1,5", "a whole number"), ("0", "at least 1")):
        person.write("account", wrong)
        person.is_refused(f"account must be {problem}.")
    person.write("account", str(ACCOUNT))
    person.choose("Add")
    person.write("remarks 1", REMARK)
    person.audit()
    person.choose("Send the answer")
    person.see(f'"account": {ACCOUNT}', "Result")
    person.tab.wait_for(
        "!document.querySelector('.question') && document.activeElement.closest('main')"
    )


def _read_the_conversation(person: Person, work: Office) -> None:
    person.visit("mailbox/chat", "Support Desk asks", f"postage?{MARKUP}")
    pages = [person.text(".chat")]
    while "Earlier turns" in person.text():
        person.tab.run("document.querySelector('.chat').remove()")
        person.choose("Earlier turns")
        person.see("Where is order")
        pages.insert(0, person.text(".chat"))
    turns = re.findall(r"(?s)order (\d+)\?.*?Tool find_order.*?Order (\d+)", "\n".join(pages))
    assert len(pages) > 1
    assert turns == [(str(number), str(number)) for number in range(TURNS - 1)]
    person.tab.run("document.querySelectorAll('.tool').forEach(each => each.open = true)")
    person.tab.wait_for(
        "[...document.querySelectorAll('.tool')].every(each => each.innerText.includes('shipped'))"
    )

    person.visit(f"task/{work.turns[5].id}", "Order 5")
    person.choose("chat")
    person.see("Later turns")
    person.choose("See its task")
    person.see(work.turns[5].id)


def _submit_to_a_paused_agent(person: Person) -> None:
    person.visit("agent/Invoice Review", "supplier", "currency")
    person.choose("Pause delivery")
    person.write("Reason", f"migration{MARKUP}")
    person.choose("Pause delivery")
    person.see("Delivery is paused", f"migration{MARKUP}")
    person.write("supplier", "Contoso")
    person.choose("Submit the task")
    person.see("Why it is waiting", "migration", '"supplier": "Contoso"')
    task_page = person.tab.run("location.hash.slice(2)")
    person.visit("", "delivery is paused")
    person.visit(task_page, "migration")
    person.choose("See the mailbox")
    person.see("Delivery is paused")
    person.audit()
    person.choose("Resume delivery")
    person.choose("Resume delivery")  # in the dialog
    person.see("Pause delivery")
    person.visit(task_page, "Is this invoice right?")


def _use_every_page(person: Person, cluster: ClusterServer, work: Office) -> None:
    person.resize(PHONE)
    person.tab.open(f"{cluster.monitor_url}/console/")
    person.see("Log in first")
    person.tab.run(
        f"{click('Log in', 'header')}; {fill_in('secret', KEYS['acme'][0])}; {confirm()}"
    )
    person.see("attention")
    _read_the_lists(person)
    _answer_in_a_form(person, work)
    _read_the_conversation(person, work)
    _submit_to_a_paused_agent(person)

    person.resize(DESKTOP)
    log_in(person.tab, cluster, "boss", "")
    person.see("attention")
    person.choose("◐")
    for page in ("brokers", "flows", "devices", "schedules", "workers", "tasks", ""):
        person.visit(page)
    person.tab.open("about:blank")


async def test_people_can_use_every_page(chromium: Browser, cluster: ClusterServer) -> None:
    person = Person(chromium)
    async with office(cluster.url, KEYS["acme"][0], MARKUP) as work:
        await asyncio.to_thread(_use_every_page, person, cluster, work)
        assert await work.review.result(type=Review) == Review("approve", ACCOUNT, remarks=[REMARK])
    assert person.violations == []
    assert not [entry for entry in chromium.log if "exceptionDetails" in entry]
