"""A limit refuses only new work: every operation of an accepted task succeeds at every limit."""

from collections.abc import Callable
from itertools import product

import pytest

from broker_node.commands.table import COMMANDS
from mq9.common.config.limits import OVERDRAFT_BYTES_MIN, STEP_OVERDRAFT_BYTES
from mq9.testing.broker import header_block
from tests.access.replies import reply_of
from tests.mailbox.leaps import leap
from tests.mailbox.mailbox_with_users import good
from tests.mailbox.tasks.commands import send
from tests.mailbox.tasks.task_mailboxes import Reply
from tests.mailbox.tasks.tight_mailboxes import REFUSALS, SPACE, TightMailboxes, step
from tests.mailbox.writing.large_files import File

LARGE = "x" * 60_000
Operation = Callable[[TightMailboxes, Reply], None]
OPERATIONS: dict[Operation, tuple[str, ...]] = {}  # with the commands that each one covers


def covers(*verbs: str) -> Callable[[Operation], Operation]:
    def add(operation: Operation) -> Operation:
        OPERATIONS[operation] = verbs
        return operation

    return add


def upload(desk: TightMailboxes, run: Reply, box: str = "box", user: str = "boss") -> File:
    file = File(box, (b'"%b"' % LARGE.encode(),))
    assert file.put_part(desk.client(user), 0, file.parts[0]).get("code") in (desk.refusal, None)
    header = header_block(object=file.id, part=0, for_task=run["task"])
    good(desk.client(user).command(f"OBJECT.PUT.{box}", file.parts[0], header))
    return file


def continues(desk: TightMailboxes, run: Reply) -> None:
    assert desk.finish(desk.take(), steps=60_000)["task"] == run["task"]


@covers("UPDATE", "STEPS")
def large_steps(desk: TightMailboxes, run: Reply) -> None:
    for _ in range(4):
        good(desk.store(run, step(STEP_OVERDRAFT_BYTES // 2)))
    file = upload(desk, run)
    good(
        desk.store(
            run,
            step(0) | {"value": file.reference(type="json")},
            header=header_block(object=file.header),
        )
    )
    assert desk.steps(run)["count"] == 5


@covers("EMIT", "STREAM", "GET")
def progress(desk: TightMailboxes, run: Reply) -> None:
    good(desk.update(run, "working", event=LARGE, snapshot=LARGE))
    good(desk.call("EMIT", run, "boss", fence=run["fence"], number=1, parts=[LARGE]))
    assert good(desk.call("STREAM", run))["parts"]
    assert desk.status(run, fence=run["fence"])["snapshot"] == LARGE


@covers()
def result_as_a_file(desk: TightMailboxes, run: Reply) -> None:
    file = upload(desk, run)
    good(file.complete(desk.boss, run))
    desk.wait(1)
    assert file.exists(desk.eve)


@covers()
def result_with_sends(desk: TightMailboxes, run: Reply) -> None:
    good(desk.update(run, "completed", sends=[{"to": "talk", "payload": LARGE}]))
    assert desk.take("talk")["payload"] == LARGE


@covers("SUBMIT", "TREE")
def subtasks(desk: TightMailboxes, run: Reply) -> None:
    children = [desk.child(run, box, payload=LARGE) for box in ("box", "talk")]
    children.append(desk.child(run, key="file", **upload(desk, run, "talk").item()))
    for child in children:
        desk.finish(child, steps=60_000, result=60_000)
    assert [each["state"] for each in desk.tree(run)] == ["working", *["completed"] * 3]


@covers("ANSWER")
def answer(desk: TightMailboxes, run: Reply) -> None:
    good(desk.ask(run, LARGE))
    good(desk.answer(run, LARGE))
    continues(desk, run)


@covers()
def answer_as_a_file_in_a_conversation(desk: TightMailboxes, run: Reply) -> None:
    good(desk.ask(run))
    good(upload(desk, run, user="eve").send(desk.boss, task=run["task"], session="talk"))
    continues(desk, run)


@covers("SIGNAL", "SIGNALS")
def signal(desk: TightMailboxes, run: Reply) -> None:
    good(desk.park(run, signals=["paid"]))
    good(desk.signal(run, "paid", value=LARGE))
    assert len(desk.call("SIGNALS", run)["signals"]) == 1
    continues(desk, run)


@covers()
def sleep(desk: TightMailboxes, run: Reply) -> None:
    desk.park_for(run, 1)
    desk.wait(1)
    continues(desk, run)


@covers("CANCEL", "DELETE")
def compensation(desk: TightMailboxes, run: Reply) -> None:
    good(desk.store(run, step(60_000, "cleanup")))
    good(desk.call("CANCEL", run))
    desk.wait(120)
    cleanup = desk.take()
    assert (cleanup["headers"]["mq9-cleanup"], desk.steps(run)["count"]) == (run["task"], 1)
    desk.finish(cleanup, steps=60_000)
    good(desk.call("DELETE", run, "boss"))


@covers("DECIDE", "CORRECT")
def decision_and_correction(desk: TightMailboxes, run: Reply) -> None:
    good(desk.call("UPDATE", run, "boss", fence=run["fence"], pause={"reason": "r", "call": "c"}))
    generation = desk.status(run)["generation"]
    good(desk.call("DECIDE", run, "boss", decision="run", if_generation=generation))
    good(desk.update(desk.take(), "failed"))
    header = header_block(retry='{"keep_steps":true}')
    good(desk.boss.command(f"TASK.CORRECT.box.{run['task']}", b"better", header))
    continues(desk, run)


@covers("RETRY")
def dead_letter_and_retry(desk: TightMailboxes, run: Reply) -> None:
    good(desk.store(run, step(60_000)))
    good(desk.ack(run, "dead"))
    assert (desk.status(run)["state"], desk.info("letters")["messages"]) == ("failed", 1)
    good(desk.call("RETRY", run, "boss"))
    assert desk.steps(run)["count"] == 1
    continues(desk, run)


@covers()
def start_of_the_agent(desk: TightMailboxes, run: Reply) -> None:
    good(desk.boss.command("MAILBOX.CREATE", {"name": "box", "exist_ok": True, "agent": "reader"}))
    desk.keep(60)
    card = {"name": "reader", "mailbox": "box", "instance": "1"}
    assert (
        reply_of(desk, desk.boss, "AGENT.REGISTER", card | {"description": "reads " * 1000}).get(
            "mailbox"
        )
        == "box"
    )
    good(desk.boss.command("AGENT.REPORT", card))
    desk.finish(run)


def test_each_task_command_has_an_operation() -> None:
    needs_no_space = {
        "COUNT",
        "BULK",
        "HISTORY",
        "USAGE",
        "LIST",
        "FIND",
        "FLOWS",
        "MOVE",
        "RESUME",
    }
    verbs = {verb.decode() for noun, verb in COMMANDS if noun == b"TASK"}
    assert verbs == needs_no_space.union(*OPERATIONS.values())


def _case(operation: Operation, limit: str, place: str) -> object:
    marks = [pytest.mark.slow] * (place == "cluster")
    return pytest.param(
        operation,
        limit,
        place == "cluster",
        id=f"{operation.__name__}-{limit}-{place}",
        marks=marks,
    )


@pytest.mark.parametrize(
    ("operation", "limit", "is_cluster"),
    [_case(*each) for each in product(OPERATIONS, REFUSALS, ("server", "cluster"))],
)
def test_accepted_task_continues(operation: Operation, limit: str, is_cluster: bool) -> None:
    with TightMailboxes(limit, is_cluster) as desk:
        run = desk.begin()
        desk.fill("box")
        desk.fill("talk")
        operation(desk, run)


@pytest.mark.slow
@pytest.mark.parametrize("limit", ["mailbox", "quota", "disk"])
def test_overdraft_is_bounded_and_other_tasks_still_finish(limit: str) -> None:
    with TightMailboxes(limit) as desk:
        greedy, modest = desk.begin(), desk.begin()
        for _ in range(2 * OVERDRAFT_BYTES_MIN // 500_000):
            desk.tick()
            if (reply := desk.store(greedy, step(500_000)))["error"]:
                break
        assert (reply["code"], "overdraft" in reply["error"]) == (desk.refusal, True)
        assert 0 < desk.info()["bytes"] - OVERDRAFT_BYTES_MIN < SPACE + 2 * STEP_OVERDRAFT_BYTES
        forged = header_block(object=File().id, part=0, for_task=modest["task"][::-1])
        assert desk.eve.command("OBJECT.PUT.box", b"x", forged)["code"] == desk.refusal
        upload(desk, modest, user="eve")  # clients upload with the rights of a sender
        good(desk.store(modest, step(500_000)))
        desk.finish(modest)
        desk.finish(greedy)
        leap(desk.host.loop, 100, 100)
        desk.flood(3)
        desk.check_nothing_stays()


@pytest.mark.parametrize("limit", ["mailbox", "quota", "disk"])
def test_new_work_gets_no_overdraft(limit: str) -> None:
    with TightMailboxes(limit) as desk:
        run = desk.begin()
        desk.fill()
        good(desk.store(run, step(60_000)))
        replies = [
            send(desk.boss),
            desk.boss.send("box", b"plain"),
            File().put_part(desk.boss, 0, b"part"),
            desk.boss.command("TASKGROUP.CREATE.box", {"count": 1}),
            desk.boss.command("TASK.UPDATE.box.invented", {"if_generation": 0}),
        ]
        assert {each.get("code") for each in replies} == {desk.refusal}
