"""kill -9 under load and restart, many times: each acknowledged message exists once, and acknowledgements
stay valid."""

import asyncio
import random
from collections import Counter
from statistics import median

import pytest

from tests.chaos.actors import Consumer, Editor, GroupCreator, Member, Registrar, Sender
from tests.chaos.history import compare
from tests.chaos.readback import Call, read_back, resend, sample_sends
from tests.chaos.result import Result, report
from tests.chaos.scenario import Scenario, caller, create_mailboxes
from tests.conftest import MakeServer
from tests.support.server import ServerProcess

ROUNDS = 4
LONG_ROUNDS = 200
WORK = ("work.a", "work.b", "work.c")
GROUPS = ("builders", "testers")
LATER = "later"
JOBS = "ids"
NOTES = "notes"
CREATED = "created"
DAY_S = 86_400


def populate(scenario: Scenario, received: Counter[int]) -> None:
    """Add senders and consumers of every kind."""
    history = scenario.history
    for seed, mailbox in enumerate(WORK):
        scenario.add(
            Sender(history, seed, mailbox, window=32), Sender(history, 50 + seed, mailbox, window=1)
        )
        scenario.add(
            *(Consumer(history, seed, mailbox, group) for group in GROUPS for _ in range(2))
        )
    scenario.add(
        Sender(history, 100, LATER, window=8, delay_s=3.0), Consumer(history, 101, LATER, GROUPS[0])
    )
    scenario.add(
        Sender(history, 200, JOBS, window=8),
        *(Member(history, seed, JOBS, "crew", received) for seed in range(3)),
    )
    scenario.add(
        Editor(history, 300, NOTES),
        Registrar(history, 400),
        GroupCreator(history, 500, CREATED, "late"),
    )


async def load(
    server: ServerProcess, rounds: int, seed: int
) -> tuple[Scenario, list[float], Counter[int]]:
    rng = random.Random(seed)
    scenario = Scenario(server)
    received: Counter[int] = Counter()
    populate(scenario, received)
    await scenario.connect()
    restarts_s = []
    for _ in range(rounds):
        await scenario.acknowledged(rng.randint(50, 4000))
        restarts_s.append(await scenario.crash())
    await scenario.finish()
    return scenario, restarts_s, received


def wait_until_due(call: Call) -> None:
    """Return when the server has delivered all delayed messages."""
    body = {"deliver": "latest", "config": {"max_wait_ms": 500}}
    while call(f"MAILBOX.INFO.{LATER}", None, None)["delayed"]:
        call(f"MSG.FETCH.{LATER}", body, None)  # the reply comes when the next message is due


def check(scenario: Scenario, received: Counter[int]) -> tuple[Result, str]:
    """The result for all mailboxes, and the deliveries to the queue group as text."""
    client = scenario.server.raw()
    call = caller(client)
    wait_until_due(call)
    redelivered = [
        each
        for actor in scenario.actors
        if isinstance(actor, Consumer)
        for each in actor.redelivered
    ]
    groups = [(mailbox, group) for mailbox in WORK for group in GROUPS]
    groups += [(LATER, GROUPS[0]), (CREATED, "late")]
    content = read_back(call, (*WORK, LATER, JOBS, NOTES, CREATED), groups, agents=True)
    guarantees = scenario.history.guarantees()
    resend(call, sample_sends(guarantees, (*WORK, LATER)), content)
    result = compare(guarantees, content)
    for each in redelivered:
        result.add_error("redelivered", each)
    ids = [msg_id for msg_id, _ in content.messages[JOBS]]
    undelivered = sum(received[msg_id] == 0 for msg_id in ids)
    duplicates = sum(received[msg_id] > 1 for msg_id in ids)
    return (
        result,
        f"queue group: {len(ids):,} messages, {undelivered} not pushed, {duplicates} pushed twice",
    )


def kill_rounds(server: ServerProcess, rounds: int, seed: int) -> None:
    create_mailboxes(server, *WORK, LATER, JOBS, NOTES, CREATED)
    scenario, restarts_s, received = asyncio.run(load(server, rounds, seed))
    result, deliveries = check(scenario, received)
    times = f"restart median {median(restarts_s):.2f} s, longest {max(restarts_s):.2f} s"
    report(f"kill -9, {rounds} rounds", result, deliveries, times)
    assert not scenario.history.rejections, dict(scenario.history.rejections)
    assert result.acknowledged > 100 * rounds, str(result)
    result.check()


@pytest.mark.slow
def test_kill_under_load_keeps_all_guarantees(start_server: MakeServer) -> None:
    kill_rounds(start_server(dedup_window_s=DAY_S), ROUNDS, seed=1)


@pytest.mark.long
@pytest.mark.timeout(7200)
def test_many_kills_under_load_keep_all_guarantees(start_server: MakeServer) -> None:
    kill_rounds(start_server(dedup_window_s=DAY_S), LONG_ROUNDS, seed=2)
