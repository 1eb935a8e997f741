"""SIGTERM under load: the server informs all clients, keeps all acknowledged messages, and exits 0."""

import asyncio
from collections import Counter
from statistics import median

import pytest

from tests.chaos.actors import Consumer, Editor, Member, Registrar, Sender
from tests.chaos.history import compare
from tests.chaos.readback import read_back, resend, sample_sends
from tests.chaos.result import report
from tests.chaos.scenario import Scenario, caller, create_mailboxes
from tests.conftest import MakeServer
from tests.support.server import ServerProcess

ROUNDS = 2
LONG_ROUNDS = 60
DAY_S = 86_400


async def stop_under_load(
    server: ServerProcess, rounds: int, received: Counter[int]
) -> tuple[Scenario, list[float]]:
    scenario = Scenario(server)
    history = scenario.history
    for seed in range(4):
        scenario.add(
            Sender(history, seed, "work", window=32), Consumer(history, seed, "work", "builders")
        )
    scenario.add(
        Sender(history, 10, "jobs", window=8),
        *(Member(history, seed, "jobs", "crew", received) for seed in range(3)),
    )
    scenario.add(Editor(history, 20, "notes"), Registrar(history, 30))
    await scenario.connect()
    times_s = []
    for _ in range(rounds):
        await scenario.acknowledged(2000)
        duration_s, code = await scenario.drain()
        assert code == 0, server.log
        times_s.append(duration_s)
    await scenario.finish()
    return scenario, times_s


def check_stops(server: ServerProcess, rounds: int) -> None:
    create_mailboxes(server, "work", "jobs", "notes")
    received: Counter[int] = Counter()
    scenario, times_s = asyncio.run(stop_under_load(server, rounds, received))
    call = caller(server.raw())
    guarantees = scenario.history.guarantees()
    content = read_back(call, ["work", "jobs", "notes"], [("work", "builders")], agents=True)
    resend(call, sample_sends(guarantees, ["work", "jobs"]), content)
    result = compare(guarantees, content)
    for actor in scenario.actors:
        for each in actor.redelivered if isinstance(actor, Consumer) else ():
            result.add_error("redelivered", each)
    ids = [msg_id for msg_id, _ in content.messages["jobs"]]
    undelivered = len([msg_id for msg_id in ids if not received[msg_id]])
    duplicates = sum(received[msg_id] > 1 for msg_id in ids)
    figures = f"queue group: {len(ids):,} messages, {undelivered} not pushed, {duplicates} pushed duplicates"
    times = f"SIGTERM to exit: median {median(times_s):.2f} s, longest {max(times_s):.2f} s"
    report(
        f"SIGTERM under load, {rounds} rounds",
        result,
        figures,
        times,
        dict(scenario.history.rejections),
    )
    result.check()
    assert scenario.history.rejections.keys() <= {"UNAVAILABLE"}, dict(scenario.history.rejections)
    assert duplicates == 0


@pytest.mark.slow
def test_sigterm_under_load_keeps_all_guarantees(start_server: MakeServer) -> None:
    check_stops(start_server(dedup_window_s=DAY_S, embedding="none"), ROUNDS)


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_many_sigterms_keep_all_guarantees(start_server: MakeServer) -> None:
    check_stops(start_server(dedup_window_s=DAY_S, embedding="none"), LONG_ROUNDS)
