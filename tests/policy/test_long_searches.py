"""Long searches leave the event loop, and change neither findings nor the order of a sender."""

import asyncio
import json
from collections.abc import Callable
from contextlib import closing
from functools import partial
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any, Final

import nats
import pytest

import mq9
from broker_node.access.search_process import SearchProcess
from broker_node.access.searches import WORK_ON_LOOP
from broker_node.cli.clusters.cluster_session import change_cluster
from broker_node.policy.checks import Checks, summary
from mq9.errors import Forbidden
from mq9.policy.readers import Budget
from mq9.policy.texts import is_json
from mq9.testing.broker import header_block
from tests.access.ways import TargetMailbox, marks_of
from tests.cluster.processes import Cluster
from tests.conftest import MakeServer
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.writing.large_files import File
from tests.meta.cluster import until
from tests.policy.contents import LINES, content
from tests.policy.policy_mailboxes import PolicyMailboxes, desk
from tests.policy.samples import CARD, IBAN
from tests.policy.ways import WAYS, site, take
from tests.support.tenants import key_of, tenant_lines

__all__ = ["desk", "site"]  # fixtures

LONG: Final = "word " * 12_000
# Of the findings in the first 200 contents. A better detector may change it.
FINDINGS_DIGEST: Final = "c2ad80f70effae90"


@pytest.mark.slow
def test_child_is_replaced_after_its_death() -> None:
    with closing(SearchProcess()) as process:
        assert process.run([(is_json, b"1")]) == [True]
        first = process.child
        assert first is not None
        first.kill()
        assert process.run([(is_json, b"{")]) == [False]
        assert process.child not in (None, first)


def test_searches_continue_without_a_child(tmp_path: Path) -> None:
    with closing(SearchProcess([str(tmp_path / "missing")])) as process:
        assert process.run([(is_json, b"1")]) == [True]


@pytest.mark.slow
def test_child_has_the_recorded_findings() -> None:
    check = Checks(LINES).only_line
    assert check is not None
    with closing(SearchProcess()) as process:

        def read(search: Callable[[bytes], Any], data: bytes) -> Any:
            return process.run([(search, data)])[0]

        found = [
            (summary(check.find(b"", each, read)), summary(check.find_in_value(each, "", read)))
            for each in map(content, range(200))
        ]
        assert process.child is not None
    assert sha256(repr(found).encode()).hexdigest()[:16] == FINDINGS_DIGEST


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_findings_and_order_are_those_of_direct_searches(desk: PolicyMailboxes, seed: int) -> None:
    desk.grant("eve may send >", *LINES)
    check, chance, eve = Checks(LINES).only_line, Random(seed), desk.eve
    assert check is not None
    payloads = [content(chance.randrange(10_000)) for _ in range(24)]
    subjects = []
    for payload in payloads[:12]:
        subjects.append(eve.publish("MSG.SEND.box", payload))
        for _ in range(chance.randrange(3)):
            desk.host.loop.turn()
    in_burst = eve.send_run("box", [(b"", each) for each in payloads[12:]])
    replies = [*map(eve.decode, subjects), *in_burst]
    assert [each["msg_id"] for each in replies] == list(range(1, 25))
    tags = []
    while messages := desk.ready():
        tags += [set(each.get("tags", ())) for each in messages]
    assert tags == [{f"policy:{f.kind}" for f in check.find(b"", each)} for each in payloads]


def on_short_budget(action: Callable[[], object]) -> None:
    """Run an action in which a long search fails, unless it is a step for the child."""
    Budget(WORK_ON_LOOP).read(lambda _: action(), b"")


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=marks_of(way)) for name, way in WAYS.items()]
)
def test_no_way_searches_a_long_message_on_the_loop(site: TargetMailbox, name: str) -> None:
    # The brokers of this cluster share no registry.
    way = WAYS["SEND" if name == "AGENT.SEND" and len(site.brokers) > 1 else name]
    site.prepare(way)
    target = "$js.S" if site.streams else "target"
    site.grant("eve may send target", f"check {target} card=reject iban=tag")
    found = []

    def send(text: str) -> None:
        way(site, text.encode(), "normal")
        found.extend((each["payload"], each["tags"]) for each in take(site, "target"))

    for value in (CARD, IBAN):
        on_short_budget(partial(send, LONG + value))
    assert found == [(LONG + IBAN, ["policy:iban"])]


def with_files(desk: PolicyMailboxes, _: object, text: str) -> dict[str, Any]:
    files = [File("box", (each.encode(),)).put(desk.eve) for each in (LONG, text)]
    payload = json.dumps([LONG, *[each.reference() for each in files]]).encode()
    names = ",".join(f"{each.header} box" for each in files)
    return desk.eve.send("box", payload, task="new", files=names)


def in_steps(desk: PolicyMailboxes, run: dict[str, Any], text: str) -> dict[str, Any]:
    pieces = [text[start : start + 2000] for start in range(0, len(text), 2000)]
    steps = [{"kind": "step", "name": f"s{n}", "value": [n, each]} for n, each in enumerate(pieces)]
    return desk.store(run, *steps)


IN_TASKS: Final[dict[str, Callable[[PolicyMailboxes, Any, str], dict[str, Any]]]] = {
    "files": with_files,
    "steps": in_steps,
    "result": lambda desk, run, text: desk.update(run, "completed", result=text),
    "file as result": lambda desk, run, text: (
        File("box", (text.encode(),)).put(desk.boss).complete(desk.boss, run)
    ),
    "event": lambda desk, run, text: desk.update(run, "working", event=text),
    "signal": lambda desk, run, text: desk.signal(run, "go", value=text),
    "live output": lambda desk, run, text: desk.emit(run, text),
}


@pytest.mark.parametrize("name", IN_TASKS)
def test_long_content_of_a_task(desk: PolicyMailboxes, name: str) -> None:
    desk.use("card=reject")
    send = partial(IN_TASKS[name], desk, desk.start())

    def send_both() -> None:
        assert send(LONG + CARD)["findings"] == {"card": 1}
        good(send(LONG))

    on_short_budget(send_both)


def test_copy_for_the_session_of_an_open_task(desk: PolicyMailboxes) -> None:
    desk.grant("eve may send >", "check talk iban=tag")
    run = desk.start(session="talk")
    good(desk.ask(run))
    on_short_budget(lambda: good(desk.offer(LONG + IBAN, header_block(task=run["task"]))))
    desk.host.advance(1)
    copies = desk.boss.command("MSG.QUERY.talk", {"tags": ["policy:iban"]})["messages"]
    assert len(copies) == 1


def test_context_with_many_candidates(desk: PolicyMailboxes) -> None:
    desk.use("card=reject", "eve may receive talk")
    orders = " ".join(f"order {4111111111111112 + 1000 * n * n}" for n in range(250))
    for text in (orders, f"my card is {CARD}", "hello again"):
        good(desk.eve.send("talk", text.encode()))
    on_short_budget(lambda: good(desk.offer("hi", header_block(session="talk", context=8192))))
    [message] = desk.ready()
    assert "hello again" in str(message)
    assert CARD not in str(message)


def begin_search(desk: PolicyMailboxes, client: Any) -> bytes:
    subject: bytes = client.publish("MSG.SEND.box", LONG.encode())
    while not any(each.broker.access.searches.lanes for each in desk.brokers):
        assert desk.host.loop.turn()
    return subject


def test_only_the_same_user_waits(desk: PolicyMailboxes) -> None:
    desk.use("card=reject")
    eve, boss = desk.eve, desk.boss
    sends = [(eve, LONG.encode()), (eve, b"short"), (boss, b"short")]
    subjects = [(client, client.publish("MSG.SEND.box", payload)) for client, payload in sends]
    desk.host.loop.run()
    assert [client.decode(subject)["msg_id"] for client, subject in subjects] == [2, 3, 1]


def test_notice_does_not_overtake_its_document_on_one_server() -> None:
    with PolicyMailboxes(False) as desk:
        desk.use("card=reject")
        eve, other = desk.eve, desk.client("eve")
        document = eve.publish("MSG.SEND.box", LONG.encode())
        notices = [eve.publish("MSG.SEND.talk", b"notice") for _ in range(3)]
        later = other.publish("MSG.SEND.talk", b"later")
        desk.host.loop.run()
        assert [subject for subject, _, _ in eve.received] == [document, *notices]
        assert other.decode(later)["msg_id"] == 4


def test_other_connection_does_not_wait_for_another_mailbox() -> None:
    with PolicyMailboxes(False) as desk:
        desk.use("card=reject")
        eve, other = desk.eve, desk.client("eve")
        eve.publish("MSG.SEND.box", LONG.encode())
        own, foreign = (each.publish("MSG.SEND.talk", b"") for each in (other, eve))
        assert len(desk.brokers[0].broker.access.searches.waiting_numbers()) == 2
        desk.host.loop.run()
        assert (other.decode(own)["msg_id"], eve.decode(foreign)["msg_id"]) == (1, 2)


def test_request_follows_both_its_connection_and_its_mailbox() -> None:
    with PolicyMailboxes(False) as desk:
        desk.grant("eve may send >", "check > card=reject")
        eve, other = desk.eve, desk.client("eve")
        first = eve.publish("MSG.SEND.box", LONG.encode())
        earlier = [other.publish("MSG.SEND.talk", f"{LONG}{each}".encode()) for each in range(2)]
        last = eve.publish("MSG.SEND.talk", b"short")
        desk.host.loop.run()
        assert [subject for subject, _, _ in eve.received] == [first, last]
        assert [other.decode(each)["msg_id"] for each in earlier] == [1, 2]
        assert eve.decode(last)["msg_id"] == 3


@pytest.mark.parametrize(
    "line", ["card=reject", pytest.param("injection=tag", marks=pytest.mark.slow)]
)
def test_message_does_not_overtake_the_files_of_a_task(desk: PolicyMailboxes, line: str) -> None:
    desk.use(line)
    eve = desk.eve
    files = [File("box", (f"{LONG}{number}".encode(),)).put(eve) for number in range(3)]
    header = header_block(task="new", files=",".join(f"{each.header} box" for each in files))
    subjects = [eve.publish("MSG.SEND.box", b"[]", each) for each in (header, b"")]
    desk.host.loop.run_until(lambda: len(eve.received) == 2)
    assert [eve.decode(each)["msg_id"] for each in subjects] == [1, 2]


def test_requests_beyond_the_memory_for_searches_wait(desk: PolicyMailboxes) -> None:
    desk.grant("eve may send >", "check > card=reject")
    for each in desk.brokers:
        each.broker.access.searches._contents.limit = len(LONG) // 2
    sends = [(client, box) for client in (desk.eve, desk.boss) for box in ("box", "talk")] * 2
    subjects = [(client, client.publish(f"MSG.SEND.{box}", LONG.encode())) for client, box in sends]
    desk.host.loop.run()
    assert [client.decode(subject)["error"] for client, subject in subjects] == [""] * 8


def test_renewal_of_a_lease_does_not_wait(desk: PolicyMailboxes) -> None:
    desk.use("card=reject")
    run, boss = desk.start(), desk.boss
    refused = boss.publish("MSG.SEND.box", (LONG + CARD).encode())
    body = {"group_name": "g", "msg_id": run["msg_id"], "fence": run["fence"], "outcome": "working"}
    renewal = boss.publish("MSG.ACK.box", body)
    desk.host.loop.run()
    assert [subject for subject, _, _ in boss.received] == [renewal, refused]


def test_line_that_changes_during_a_search_applies(desk: PolicyMailboxes) -> None:
    desk.use("card=reject")
    eve = desk.eve
    subject = begin_search(desk, eve)
    desk.use("word=reject", "pattern word ^word")
    desk.host.loop.run()
    assert eve.decode(subject)["findings"] == {"word": 1}


@pytest.mark.slow
@pytest.mark.parametrize("is_forwarded", [False, True])
def test_waiting_requests_follow_their_slot_in_order(is_forwarded: bool) -> None:
    with PolicyMailboxes(is_cluster=True) as desk:
        desk.use("card=reject")
        cluster, eve = desk.system, desk.eve
        slot, own = cluster.slot("box"), desk.host.node
        other = cluster.leaders[slot][0]
        if not is_forwarded:
            cluster.move(slot, own)
        subjects = [begin_search(desk, eve), eve.publish("MSG.SEND.box", b"second")]
        cluster.remove_leader(slot)
        subjects.append(eve.publish("MSG.SEND.box", b"third"))
        cluster.elect(slot, own if is_forwarded else other)
        cluster.advance(1)
        assert [eve.decode(each).get("msg_id") for each in subjects] == [1, 2, 3]


@pytest.mark.slow
@pytest.mark.anyio
async def test_server_searches_photos(start_server: MakeServer, tmp_path: Path) -> None:
    (tmp_path / "access").write_text("anyone may send, receive, manage >\ncheck box card=reject\n")
    server = start_server(access_file=str(tmp_path / "access"), embedding="none")
    photo = Random(1).randbytes(300_000)
    async with await mq9.connect(server.url, timeout_s=60) as client:
        await client.mailbox_create("box")
        await client.submit("box", [mq9.File(photo, name="a.jpg")])
        with pytest.raises(Forbidden, match="card"):
            await client.submit("box", [mq9.File(photo + f" {CARD} ".encode(), name="a.jpg")])
    assert "content policy has failed" not in server.log


@pytest.mark.slow
@pytest.mark.anyio
async def test_stop_keeps_published_messages(start_server: MakeServer, tmp_path: Path) -> None:
    (tmp_path / "access").write_text("anyone may send, receive, manage >\ncheck box card=reject\n")
    access_file = str(tmp_path / "access")
    server = start_server(access_file=access_file, embedding="none", lame_duck_close_s=60)
    publisher = await nats.connect(server.url)
    await publisher.request("$mq9.AI.MAILBOX.CREATE", b'{"name":"box"}', timeout=60)
    for seed in range(5):
        await publisher.publish("$mq9.AI.MSG.SEND.box", Random(seed).randbytes(300_000))
    await publisher.request("$mq9.AI.MAILBOX.CREATE", b"{}", timeout=60)  # All have arrived.
    await publisher.close()
    async with await mq9.connect(server.restart().url, timeout_s=60) as client:
        assert (await client.mailbox_info("box")).messages == 5


@pytest.mark.slow
@pytest.mark.anyio
async def test_cluster_searches_photos_of_a_tenant(tmp_path: Path) -> None:
    async def has_tenant() -> bool:
        return all("the access document has changed" in each.log for each in cluster.running)

    document = "\n".join([*tenant_lines("shop"), "check shop.box card=reject"])
    photos = [Random(seed).randbytes(100_000) for seed in range(32)]
    async with Cluster(tmp_path, metas=1, embedding="none") as cluster:
        async with cluster.client() as meta:
            access = {"document": document, "previous": sha256(b"").digest()}
            await change_cluster(meta, configure={"access": access})
        await until("the tenant", has_tenant, 60)
        await cluster.settled()
        leader = cluster.brokers[await cluster.owner("shop.box")]
        url = next(each.url for each in cluster.running if each is not leader)
        async with mq9.connect(url, token=key_of("shop"), tenant="shop", timeout_s=90) as client:
            await client.mailbox_create("box")
            await client.submit("box", [mq9.File(each, name="a.jpg") for each in photos])
            photos[-1] += f" {CARD} ".encode()
            with pytest.raises(Forbidden, match="card"):
                await client.submit("box", [mq9.File(each, name="a.jpg") for each in photos])
            assert await asyncio.gather(client.send("box", LONG), client.send("box", "x")) == [2, 3]
        assert "content policy has failed" not in leader.log
