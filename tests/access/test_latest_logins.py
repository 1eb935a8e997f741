"""What acts later for a user of OAuth has the groups of that user's latest login."""

from contextlib import closing
from hashlib import sha256
from typing import Any

import anyio
import pytest

from broker_node.access.control import Need
from broker_node.access.latest_logins import LOGIN_ROWS
from broker_node.access.rules.principal import Author, Principal
from broker_node.cluster.membership.combined_store import combine_stores
from broker_node.cluster.routing.login_reports import LoginReports
from broker_node.restoration.data_files import FileReader, FileWriter
from broker_node.restoration.slot_copies import SlotCopies
from broker_node.storage.interface import Batch, Table
from broker_node.storage.lmdb_store import LmdbStore
from mq9.testing.broker import InProcessBroker, header_block
from tests.access.situations import SITUATIONS, lines_of
from tests.cluster.server_data import merged
from tests.mailbox.mailbox_with_users import good
from tests.support.issuer import Issuer
from tests.support.later import BOSS_KEY, BrokersWithUsers

STAFF = "group:staff may send, manage box"
OVERAGE = {"_claim_names": {"groups": "src1"}}


class Scene(BrokersWithUsers):
    """One broker, whose user `eve` has no line."""

    def __init__(self, issuer: Issuer, directory: Any = None, **settings: Any) -> None:
        own = {"embedding": "none", "oauth_groups_claim": "groups", **issuer.settings}
        super().__init__(InProcessBroker(directory, **(own | settings)))
        self._issuer = issuer
        self.load_keys()

    def load_keys(self) -> None:
        anyio.run(self.host.broker.access.tokens.refresh)

    def token(self, age_s: int = 0, **claims: Any) -> str:
        now_s = self.host.clock.real_ms() // 1000
        return self._issuer.token("eve", **({"iat": now_s - age_s, "exp": now_s + 600} | claims))

    def visit(self, **claims: Any) -> None:
        self.connect(self.token(**claims))
        self.host.advance(0.1)

    def set_schedule(self, **claims: Any) -> None:
        self.grant(STAFF, has_eve=False)
        eve = self.connect(self.token(**claims))
        good(eve.request("$mq9.AI.MAILBOX.CREATE", {"name": "box"}))
        good(eve.request("$mq9.AI.SCHEDULE.SET.box", {"every": 1}))

    def runs(self) -> bool:
        before = self.client("boss").command("MAILBOX.INFO.box")["messages"]
        self.host.advance(1.1)
        return self.client("boss").command("MAILBOX.INFO.box")["messages"] > before


@pytest.fixture
def open_scene(tmp_path):
    issuer, scenes = Issuer(tmp_path), []

    def start(*arguments, **settings):
        scenes.append(Scene(issuer, *arguments, **settings))
        return scenes[-1]

    yield start
    for each in scenes:
        each.exits.close()
        each.host.close()


@pytest.mark.parametrize(
    "situation",
    [each for each in SITUATIONS if each.needs],
    ids=lambda each: each.set_up.__name__.strip("_"),
)
def test_each_activity_follows_the_latest_login(open_scene, situation):
    scene = open_scene(**situation.settings)
    scene.grant(*lines_of(situation), f"group:gone never {situation.needs[0]}", has_eve=False)
    running = situation.set_up(scene)
    assert running.acts()
    scene.visit(groups=["gone"])
    assert not running.acts()
    scene.visit(groups=[])
    assert running.acts()


def test_lost_group_stops_a_schedule_also_after_a_restart(open_scene, tmp_path):
    scene = open_scene(tmp_path / "data")
    scene.set_schedule(groups=["staff"])
    assert scene.runs()
    scene.visit()  # Providers leave the claim out if the user has no group.
    assert not scene.runs()
    scene.exits.close()
    scene.host.close()

    scene = open_scene(tmp_path / "data", clock=scene.host.clock)
    scene.grant(STAFF, "group:sales may send box", has_eve=False)
    assert not scene.runs()
    scene.visit(groups=["sales"])
    assert scene.runs()


def test_older_token_does_not_bring_a_group_back(open_scene):
    scene = open_scene()
    scene.set_schedule(groups=["staff"], age_s=60)
    scene.visit(groups=[], age_s=20)
    scene.visit(groups=["staff"], age_s=40)
    assert not scene.runs()


def test_token_from_the_future_does_not_outlast_later_ones(open_scene):
    scene = open_scene()
    scene.set_schedule(groups=["staff"], age_s=-500)
    scene.visit(groups=[])
    assert not scene.runs()


def test_explaining_a_token_is_no_login(open_scene):
    scene = open_scene()
    scene.set_schedule(groups=["staff"])
    assert scene.host.broker.access.tokens.judge(scene.token(groups=[])).identity
    assert scene.runs()


def test_token_with_fewer_scopes_stops_nothing(open_scene):
    scene = open_scene(oauth_groups_claim="scope")
    scene.set_schedule(scope="staff read")
    scene.visit(scope="read")
    assert scene.runs()


def test_request_has_only_the_groups_of_its_own_token(open_scene):
    scene = open_scene()
    scene.grant("group:app may manage, receive box", "group:staff may send hr", has_eve=False)
    app = scene.connect(scene.token(groups=["app"]))
    scene.visit(groups=["app", "staff"])
    reply = app.request("$mq9.AI.MAILBOX.CREATE", {"name": "box", "dead_letter": "hr"})
    assert "may not send hr" in reply["error"]


@pytest.mark.parametrize("has_group", [False, True])
def test_rollup_needs_the_group_in_its_own_token(open_scene, has_group):
    scene = open_scene()
    scene.grant("eve may publish logs.>", "group:staff may manage $js.>", has_eve=False)
    stream = {"name": "LOGS", "subjects": ["logs.>"], "allow_rollup_hdrs": True}
    assert "error" not in scene.connect(BOSS_KEY).request("$JS.API.STREAM.CREATE.LOGS", stream)
    app = scene.connect(scene.token(groups=["staff"] * has_group))
    scene.visit(groups=["staff"] * (not has_group))
    reply = app.request("logs.new", b"", b"NATS/1.0\r\nNats-Rollup: all\r\n\r\n")
    assert ("error" not in reply) == has_group, reply


def test_later_login_does_not_refuse_a_running_client(open_scene):
    scene = open_scene()
    scene.grant(STAFF, has_eve=False)
    app = scene.connect(scene.token(groups=["staff"]))
    good(app.request("$mq9.AI.MAILBOX.CREATE", {"name": "box"}))
    scene.visit(groups=[])
    file = "f" * 32
    good(app.request("$mq9.AI.OBJECT.PUT.box", b"a file", header_block(object=file, part=0)))
    digest = sha256(b"a file").hexdigest()
    link = {"$object": {"id": file, "mailbox": "box", "size": 6, "parts": 1, "sha256": digest}}
    good(app.request("$mq9.AI.MSG.SEND.box", link, header_block(object=f"{file} 1")))
    good(app.request("$mq9.AI.SCHEDULE.SET.box", {"every": 1}))
    assert not scene.runs()


def test_older_token_does_not_pass_for_the_owner_token(open_scene):
    """The task of an owner would keep its session after its caller has lost the grant."""
    scene = open_scene()
    scene.grant(STAFF, "eve may send target", has_eve=False)
    boss = scene.client("boss")
    good(boss.command("MAILBOX.CREATE", {"name": "box", "private": True}))
    good(boss.command("MAILBOX.CREATE", {"name": "target"}))
    app = scene.connect(scene.token(groups=["staff"]))
    scene.visit(groups=[])
    opening = header_block(task="new", session="target")
    task = good(app.request("$mq9.AI.MSG.SEND.box", b"job", opening))["task"]
    before = boss.command("MAILBOX.INFO.target")["messages"]
    good(boss.send("box", b"more", task=task))
    scene.host.advance(1)
    assert boss.command("MAILBOX.INFO.target")["messages"] == before


@pytest.mark.parametrize(
    ("line", "is_refused"),
    [
        ("group:contractors never send payroll", True),
        ("tenant acme", True),
        ("limit group:trial mailboxes=1", True),
        ("bob never send box", False),
        ("limit anyone mailboxes=9\nlimit group:large mailboxes=99", False),
    ],
)
def test_omitted_groups_are_refused_where_a_group_can_deny(open_scene, line, is_refused):
    scene, grant = open_scene(), "eve may send, manage box"
    scene.grant(grant, has_eve=False)
    token, access = scene.token(**OVERAGE), scene.host.broker.access
    eve = scene.connect(token)
    good(eve.request("$mq9.AI.MAILBOX.CREATE", {"name": "box"}))
    good(eve.request("$mq9.AI.SCHEDULE.SET.box", {"every": 1}))
    scene.grant(grant, line, has_eve=False)
    eve.take()
    assert bool(eve.errors) == is_refused
    assert (access.tokens.log_in(token) is None) == is_refused
    assert ("could apply" in access.tokens.judge(token).reason) == is_refused
    assert scene.runs() != is_refused


class Link:
    """Takes the notices of one broker to another."""

    node, is_half_full = "other", False

    def __init__(self, target: LoginReports) -> None:
        self._target = target

    def send_row(self, _kind, row, _size):
        self._target.on_notice(self, row.payload)


def test_broker_that_was_away_learns_all_logins(open_scene):
    near, far = open_scene(), open_scene()
    far.grant(STAFF, has_eve=False)
    author, needs = Author("eve", frozenset({"staff"}), "::1"), [Need("send", b"box")]
    assert far.host.broker.access.refusal(author, needs) is None
    for number in range(250):
        near.host.broker.access.logins.record(Principal(f"user{number}"), None)
    near.visit(groups=[])

    link = Link(LoginReports(far.host.broker.access.logins, {}, far.host.loop))
    LoginReports(near.host.broker.access.logins, {"other": link}, near.host.loop).on_link_up(link)
    near.host.advance(3)
    far.host.loop.run()
    assert len(far.host.broker.store.keys(Table.META, *LOGIN_ROWS, 999)) == 251
    assert far.host.broker.access.refusal(author, needs) is not None
    near.visit(groups=["staff"])
    far.host.loop.run()
    assert far.host.broker.access.refusal(author, needs) is None


@pytest.mark.parametrize("step", [1, -1])
def test_restores_keep_the_newest_login(open_scene, tmp_path, step):
    directories = []
    for age_s in (60, 0):
        scene = open_scene()
        scene.visit(groups=[f"of {age_s}"], age_s=age_s)
        newest = scene.host.broker.store.scan(Table.META, *LOGIN_ROWS, 9)
        directories.append(tmp_path / str(age_s))
        with closing(LmdbStore(directories[-1])) as store:
            batch = Batch()
            batch.update({Table.META: dict(newest)})
            store.commit(batch)

    combine_stores(directories[::step], tmp_path / "combined")
    with closing(LmdbStore(tmp_path / "combined")) as store:
        assert store.scan(Table.META, *LOGIN_ROWS, 9) == newest
        assert merged(store, tmp_path).scan(Table.META, *LOGIN_ROWS, 9) == newest
    with closing(FileWriter(tmp_path / "restored")) as writer:
        copies = SlotCopies(writer)
        for directory in directories[::step]:
            with closing(FileReader(directory / "data.mdb")) as reader:
                copies.add(reader)
    with closing(FileReader(tmp_path / "restored")) as reader:
        assert list(reader.rows(Table.META, *LOGIN_ROWS)) == newest
