"""What the reply to an acknowledgement has confirmed survives a restart and a change of leader.

The oracle is the same deployment without the interruption.
"""

from contextlib import closing
from functools import cache
from typing import Final

import pytest

from broker_node.commands.handlers import msg_done
from broker_node.mailbox.reading.ack_processor import COMMIT_S, Outcome
from broker_node.protocols.http.shapes import Ack as HttpAck
from broker_node.storage.interface import Table
from mq9.common.config.limits import RECONNECT_S, UNACKED_PER_GROUP_MAX
from mq9.protocol.requests import AckRequest
from tests.mailbox.reading.confirmed.fetched_batch import Consequences, FetchedBatch, Way
from tests.mailbox.reading.confirmed.interruptions import (
    INTERRUPTIONS,
    Deployment,
    Interruption,
    Server,
    TwoBrokers,
    pass_time,
)
from tests.mailbox.reading.confirmed.reports import (
    ACK_REPORTS,
    DONE_REPORTS,
    FIELDS_WITHOUT_EFFECT,
    GROUP,
    LEASE_MS,
    PAUSE_S,
    SETTINGS,
    Report,
)

REPORTS: Final[dict[tuple[Way, str], Report]] = {
    **{("unfenced", name): each for name, each in ACK_REPORTS.items() if not each.needs_fence},
    **{("fenced", name): each for name, each in ACK_REPORTS.items()},
    **{("window", name): each for name, each in DONE_REPORTS.items()},
}
RENEWALS: Final = [key for key, report in REPORTS.items() if report.is_renewal]
# Without a fence, and in a mailbox without limits, these reports change only the delivery count.
PLAIN_RETURNS: Final = ("nack", "nack now", "retry now", "release", "release now")


def is_plain_return(setting: str, way: Way, name: str) -> bool:
    return setting in ("plain", "priorities") and way == "unfenced" and name in PLAIN_RETURNS


def test_each_outcome_and_field_has_a_report() -> None:
    batch = [{"msg_id": msg_id} for msg_id in (1, 2, 3)]
    bodies = [report.body(batch, 0) for report in ACK_REPORTS.values()]
    fields = {field for body in bodies for field in body}
    assert fields | FIELDS_WITHOUT_EFFECT == set(AckRequest.__struct_fields__)
    assert set(HttpAck.__struct_fields__) <= fields  # HTTP passes its request on as an MSG.ACK
    assert set(Outcome) <= {body.get("outcome") for body in bodies}
    assert set(msg_done._WORDS) <= {report.fields for report in DONE_REPORTS.values()}


def play(
    kind: type[Deployment], setting: str, key: tuple[Way, str], interruption: Interruption | None
) -> Consequences:
    with closing(kind()) as deployment:
        scene = FetchedBatch(deployment, SETTINGS[setting], key[0])
        scene.confirm(REPORTS[key])
        if interruption is not None and interruption.is_planned:
            interruption.cause(deployment, scene.box)
            interruption = None
        if is_plain_return(setting, *key):
            pass_time(deployment.host, COMMIT_S)
        if interruption is not None:
            interruption.cause(deployment, scene.box)
        return scene.observe(REPORTS[key])


@cache
def undisturbed(kind: type[Deployment], setting: str, key: tuple[Way, str]) -> Consequences:
    return play(kind, setting, key, None)


@pytest.mark.slow
@pytest.mark.parametrize("event", INTERRUPTIONS)
@pytest.mark.parametrize("setting", SETTINGS)
def test_confirmed_report_is_kept(setting: str, event: str) -> None:
    interruption = INTERRUPTIONS[event]
    keys = [key for key in REPORTS if key not in RENEWALS]
    kind = interruption.deployment
    expected = {key: undisturbed(kind, setting, key) for key in keys}
    assert {key: play(kind, setting, key, interruption) for key in keys} == expected


def test_returned_messages_keep_their_delay_at_a_restart() -> None:
    with closing(Server()) as server:
        scene, report = (
            FetchedBatch(server, SETTINGS["plain"], "unfenced"),
            ACK_REPORTS["retry delay"],
        )
        scene.confirm(report)
        server.restart(scene.box)
        assert scene.observe(report).deliveries[0] == (PAUSE_S + 1, 2, 2)


@pytest.mark.slow
@pytest.mark.parametrize("setting", SETTINGS)
def test_only_plain_returns_skip_the_wait(setting: str) -> None:
    for key, report in REPORTS.items():
        if key in RENEWALS:
            continue
        with closing(Server()) as server:
            scene = FetchedBatch(server, SETTINGS[setting], key[0])
            assert scene.has_reply(scene.begin(report)) == is_plain_return(setting, *key), key


def test_each_of_several_plain_returns_is_confirmed_at_once() -> None:
    with closing(Server()) as server:
        scene = FetchedBatch(server, SETTINGS["plain"], "unfenced")
        for deliveries in (2, 3, 4):
            assert scene.has_reply(scene.begin(Report({"nack": True, "msg_ids": [0, 1, 2]})))
            pass_time(server.host, 1)
            scene.batch = scene.fetch(scene.worker)
            assert [message["deliveries"] for message in scene.batch] == [deliveries] * 3


@pytest.mark.parametrize("name", ["release delay", "dead"])
def test_repeated_report_waits_for_the_commit_of_the_first(name: str) -> None:
    with closing(Server()) as server:
        scene = FetchedBatch(server, SETTINGS["plain"], "unfenced")
        scene.begin(ACK_REPORTS[name])
        repeated = scene.begin(ACK_REPORTS[name])
        assert not scene.has_reply(repeated)
        server.host.loop.run()
        assert scene.worker.decode(repeated) == {"error": ""}


def test_nack_that_ends_a_pause_survives_a_crash() -> None:
    with closing(Server()) as server:
        scene = FetchedBatch(server, SETTINGS["plain"], "unfenced")
        scene.confirm(ACK_REPORTS["nack delay"])
        scene.confirm(ACK_REPORTS["nack"])
        server.kill(scene.box)
        assert scene.observe(ACK_REPORTS["nack"]).deliveries[0] == (0, 2, 2)


REMOVALS: Final = {
    "MSG.DELETE.jobs.2": {},
    "MAILBOX.PURGE.jobs": {"what": "messages"},
    "GROUP.REMOVE.jobs": {"group_name": GROUP},
}


@pytest.mark.parametrize("removal", REMOVALS)
@pytest.mark.parametrize("restarts", [False, True])
def test_row_of_a_returned_message_ends_with_it(removal: str, restarts: bool) -> None:
    with closing(Server()) as server:
        scene = FetchedBatch(server, SETTINGS["plain"], "unfenced")
        scene.confirm(ACK_REPORTS["retry delay"])
        assert server.disk.count(Table.DELIVERY) == 1
        if restarts:
            server.restart(scene.box)
        client = server.host.client()
        assert not client.command(removal, REMOVALS[removal])["error"]
        scene.fetch(client)
        client.send(scene.box, b"next")
        pass_time(server.host, 1)
        assert server.disk.count(Table.DELIVERY) == 0


@pytest.mark.long
def test_delay_survives_behind_many_acknowledged_messages() -> None:
    """The first delay keeps the floor of the group low, so a restart finds the second far above."""
    with closing(Server()) as server:
        scene = FetchedBatch(server, SETTINGS["plain"], "unfenced")
        worker = scene.worker
        scene.confirm(Report({"outcome": "retry", "msg_ids": [0, 1, 2], "delay": PAUSE_S}))
        for _ in range(2 * UNACKED_PER_GROUP_MAX // 1000):
            worker.send_run(scene.box, [(b"", b"")] * 1000)
            last_id = scene.fetch(worker, num_msgs=1000)[-1]["msg_id"]
            worker.command(f"MSG.ACK.{scene.box}", {"group_name": GROUP, "msg_id": last_id})
        worker.send_run(scene.box, [(b"", b"")] * 2)
        scene.batch = scene.fetch(worker)
        scene.confirm(ACK_REPORTS["retry delay"])
        server.restart(scene.box)
        ready = scene.fetch(server.host.client())
        assert [message["msg_id"] for message in ready] == [last_id + 1]


# --- Renewals -------------------------------------------------------------------------------------


@pytest.mark.parametrize("event", INTERRUPTIONS)
@pytest.mark.parametrize("key", RENEWALS, ids=" ".join)
def test_worker_returns_to_its_renewed_lease(key: tuple[Way, str], event: str) -> None:
    interruption = INTERRUPTIONS[event]
    with closing(interruption.deployment()) as deployment:
        scene = FetchedBatch(deployment, SETTINGS["plain"], key[0])
        scene.confirm(REPORTS[key])
        interruption.cause(deployment, scene.box)
        client = deployment.host.client()
        assert not scene.fetch(client)
        pass_time(deployment.host, RECONNECT_S - 1)
        assert not scene.fetch(client)
        scene.settle(client, scene.batch[1], "done")


@pytest.mark.parametrize("key", RENEWALS, ids=" ".join)
def test_renewed_lease_keeps_its_end_in_a_transfer(key: tuple[Way, str]) -> None:
    """The connection of the worker stays open, so it has no reason to renew early."""
    fields = REPORTS[key].fields
    lease_ms = fields.get("ack_wait_ms", 30_000) if isinstance(fields, dict) else LEASE_MS
    with closing(TwoBrokers()) as cluster:
        scene = FetchedBatch(cluster, SETTINGS["plain"], key[0])
        scene.confirm(REPORTS[key])
        cluster.transfer(scene.box)
        client = cluster.host.client()
        pass_time(cluster.host, lease_ms / 1000 - 1)
        assert not scene.fetch(client)
        pass_time(cluster.host, 2)
        assert [message["deliveries"] for message in scene.fetch(client)] == [2, 2, 2]


@pytest.mark.parametrize("event", INTERRUPTIONS)
def test_renewal_of_a_lasting_lease_keeps_its_end(event: str) -> None:
    """Workers that use HTTP have such leases."""
    interruption = INTERRUPTIONS[event]
    with closing(interruption.deployment()) as deployment:
        scene = FetchedBatch(deployment, SETTINGS["plain"], "unfenced")
        scene.batch = scene.fetch(scene.worker, fence=True, lasting=True)
        scene.confirm(Report({"outcome": "working", "ack_wait_ms": PAUSE_S * 1000}))
        interruption.cause(deployment, scene.box)
        client = deployment.host.client()
        pass_time(deployment.host, PAUSE_S - 1)
        assert not scene.fetch(client)
        pass_time(deployment.host, 2)
        assert len(scene.fetch(client)) == 3


def test_renewal_of_a_stored_lease_needs_no_commit() -> None:
    with closing(Server()) as server:
        scene = FetchedBatch(server, SETTINGS["plain"], "fenced")
        pass_time(server.host, 2)
        assert scene.has_reply(scene.begin(ACK_REPORTS["working longer"]))
        assert not server.host.broker.partition.durable.commit.batch
