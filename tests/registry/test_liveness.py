"""Heartbeats stay in memory, and one KEEPALIVE renews all agents of a client."""

from collections.abc import Iterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from broker_node.registry.commits import Commit
from broker_node.registry.records import pulse_key
from broker_node.storage.interface import Table
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import AGENT_INSTANCE_PLACE_S, KEEPALIVE_BATCH_S
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from mq9.testing.work import ITERATION_CALLS_MAX, WorkCounter
from tests.cluster.discovery_cluster import DiscoveryCluster
from tests.cluster.in_process_cluster import SLOTS, ClusterBroker, InProcessCluster
from tests.registry.broker import RegistryBroker, WordModel
from tests.registry.steps import rows, stored, wait, without_expired_cards
from tests.support import old_rows
from tests.support.full_store import FullStore
from tests.support.later import BrokersWithUsers

LEASE, OTHER = "a" * 16, "b" * 16
NAMES = ["ada", "bob", "cleo", "dan"]


class Program:
    """A client with one lease."""

    def __init__(
        self, host: InProcessBroker, lease: str = LEASE, client: InProcessClient | None = None
    ) -> None:
        self.host, self.lease, self.client = host, lease, client or host.client()

    def call(self, verb: str, name: str, **fields: Any) -> dict[str, Any]:
        body = {"name": name, "instance": self.lease[:4], **fields}
        subject = self.client.publish(f"AGENT.{verb}", body, header_block(lease=self.lease))
        self.host.loop.run_until(lambda: bool(self.client.received))
        return self.client.decode(subject)

    def start(self, *names: str, **fields: Any) -> Program:
        for name in names:
            assert self.call("REGISTER", name, **{"heartbeat": 10, "ttl": 100, **fields})["leased"]
        return self

    def keep_alive(self, wait_s: float = KEEPALIVE_BATCH_S) -> Any:
        subject = self.client.publish("AGENT.KEEPALIVE", {"lease": self.lease})
        self.host.advance(wait_s)
        reply = self.client.decode(subject)
        return reply.get("code") or reply.get("agents", reply)

    def run(self, seconds: int) -> set[int]:
        return {self.keep_alive(10) for _ in range(0, seconds, 10)}


def found(host: InProcessBroker, **query: Any) -> dict[str, dict[str, Any]]:
    """The brokers of an `InProcessCluster` list only their own agents."""
    hosts = host.cluster.brokers.values() if isinstance(host, ClusterBroker) else [host]
    return {
        agent["name"]: agent
        for each in hosts
        for agent in each.client().command("AGENT.DISCOVER", query)["agents"]
    }


def statuses(host: InProcessBroker) -> list[str]:
    return [agent["status"] for _, agent in sorted(found(host, status="any").items())]


@pytest.fixture(params=["server", pytest.param("cluster", marks=pytest.mark.slow)])
def scene(request: pytest.FixtureRequest) -> BrokersWithUsers:
    system = request.getfixturevalue(request.param)
    return (
        BrokersWithUsers(system)
        if request.param == "server"
        else BrokersWithUsers(*reversed(system.brokers.values()))
    )


@pytest.fixture
def server() -> Iterator[InProcessBroker]:
    broker = InProcessBroker(store=MemoryStore(), embedding="none")
    yield broker
    broker.close()


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    # c leads nothing
    nodes = InProcessCluster("abc", shards={range(SLOTS // 2): "a", range(SLOTS // 2, SLOTS): "b"})
    for host in nodes.brokers.values():
        host.broker.registry.join_cluster(partial(commit_of, host), SLOTS)
    yield nodes
    nodes.close()


def commit_of(host: ClusterBroker, key: bytes) -> Commit | None:
    return host.commits.get(host.cluster.shard(int.from_bytes(key[:2])).start)


def restart(server: InProcessBroker, down_s: float = 0) -> None:
    server.broker.close()
    server.clock.advance(down_s)
    server.restart()


# --- Leases -----------------------------------------------------------------------------------------------------


def test_lease_keeps_its_agents_online_without_a_write(scene: BrokersWithUsers) -> None:
    host = scene.host
    program, before = Program(host).start(*NAMES, ttl=40), stored(host)
    assert program.run(60) == {4}
    agent = found(host)["ada"]
    assert 9000 <= host.clock.wall_ms() - agent["last_seen_ms"] <= 10_000
    assert agent["expires_at"] == agent["last_seen"] + 40
    assert stored(host) == before
    host.advance(19)
    assert statuses(host) == ["online"] * 4
    host.advance(2)
    assert statuses(host) == ["offline"] * 4
    assert program.run(40) == {4}
    assert statuses(host) == ["online"] * 4
    host.advance(31)
    assert (program.keep_alive(), without_expired_cards(stored(host))) == (0, [])
    assert not any(each.broker.registry.liveness.leases for each in scene.brokers)


@pytest.mark.slow
def test_only_the_first_keepalive_visits_the_agents_in_slices(server: InProcessBroker) -> None:
    program = Program(server)
    for number in range(600):
        program.client.publish(
            "AGENT.REGISTER",
            {"name": f"a{number}", "instance": "i", "heartbeat": 10},
            header_block(lease=LEASE),
        )
    server.loop.run_until(lambda: len(program.client.received) == 600)
    program.client.received.clear()
    with WorkCounter(server.loop) as work:
        assert program.keep_alive(0) == 600
    assert work.most <= min(ITERATION_CALLS_MAX, work.total // 2)
    with WorkCounter(server.loop) as work:
        assert program.keep_alive(0) == 600
    assert work.total < 500


def test_members_keep_their_own_deadlines(server: InProcessBroker) -> None:
    program = Program(server).start("slow", heartbeat=20)
    program.keep_alive(0)
    program.start("brief", ttl=5).start("fast", heartbeat=3)
    for seconds, expected in (
        (4, ["online"] * 3),
        (2, ["online"] * 2),
        (4, ["offline", "online"]),
        (51, ["offline"] * 2),
    ):
        server.advance(seconds)
        assert statuses(server) == expected


def test_only_an_instance_with_a_heartbeat_is_leased(server: InProcessBroker) -> None:
    program = Program(server)
    assert "leased" not in program.call("REGISTER", "card")
    assert "leased" not in program.call("REGISTER", "unnamed", heartbeat=10, instance=None)
    assert "leased" not in program.call("REPORT", "unnamed")
    assert program.call("REPORT", "card", heartbeat=10) == {"error": "", "leased": True}
    assert program.keep_alive() == 1
    assert program.call("REPORT", "card", heartbeat=0) == {"error": ""}
    assert program.keep_alive() == 0


@pytest.mark.parametrize("lease", ["short", "x" * 129])
def test_wrong_lease_id_is_rejected(server: InProcessBroker, lease: str) -> None:
    program = Program(server, lease)
    assert (
        program.keep_alive()
        == program.call("REGISTER", "ada", heartbeat=10)["code"]
        == "INVALID_REQUEST"
    )


def test_count_shows_each_end_of_an_instance(server: InProcessBroker) -> None:
    program, operator = Program(server).start(*NAMES), server.client()
    assert program.keep_alive() == 4
    program.call("UNREGISTER", "ada", mailbox="ada")
    operator.command("AGENT.UNREGISTER", {"name": "bob"})
    assert Program(server, OTHER).call("REPORT", "cleo", instance=LEASE[:4])["leased"]
    assert program.run(30) == {1}
    assert list(found(server)) == ["dan"]
    restart(server)
    assert Program(server).keep_alive() == 1


@pytest.mark.slow
def test_new_lease_ids_leave_nothing_behind(server: InProcessBroker) -> None:
    program = Program(server).start("ada", instance="one")
    for number in range(1200):
        program.lease = f"{number:016}"
        program.call("REPORT", "ada", instance="one")
        assert program.keep_alive(0) == 1
    liveness = server.broker.registry.liveness
    assert len(liveness.leases) == 1
    assert len(liveness._lapses) < 1100


def test_crashed_instance_lapses_and_returns_to_its_place(server: InProcessBroker) -> None:
    old = Program(server).start("ada", description="old")
    new = Program(server, OTHER).start("ada", description="new", heartbeat=1000, ttl=0)
    assert (old.keep_alive(), new.keep_alive()) == (1, 1)
    server.clock.advance(25)
    for _ in range(AGENT_INSTANCE_PLACE_S // 25):
        assert (old.keep_alive(0), new.keep_alive(0)) == (1, 1)
        server.clock.advance(25)
    new.start("ada", description="new")
    new.keep_alive(0)
    assert old.run(20) == {1}
    assert (found(server)["ada"]["description"], found(server)["ada"]["instances"]) == ("new", 2)
    old.run(20)
    server.loop.run_until(lambda: found(server)["ada"]["description"] == "old")
    assert (new.keep_alive(), new.call("REPORT", "ada")["code"]) == (0, "AGENT_NOT_FOUND")
    assert new.start("ada", description="new").keep_alive() == 1
    assert found(server)["ada"]["description"] == "new"


@pytest.mark.slow
def test_older_instance_that_returns_is_asked_for_its_report(server: InProcessBroker) -> None:
    old = Program(server).start("ada", "bob")
    old.call("REPORT", "ada", load=7)
    new = Program(server, OTHER).start("ada")
    for _ in range(6):  # longer than the `ttl` of their cards
        assert (old.keep_alive(10), new.keep_alive(10)) == (2, 1)
    assert old.keep_alive() == 2
    new.call("UNREGISTER", "ada", mailbox="ada")
    assert (old.keep_alive(), statuses(server)) == (1, ["online"] * 2)
    assert old.call("REPORT", "ada", load=7)["leased"]
    assert (old.run(40), found(server)["ada"]["report"]["load"]) == ({2}, 7)


def test_lease_of_an_ended_instance_keeps_no_other_alive(server: InProcessBroker) -> None:
    old = Program(server).start("ada")
    Program(server, OTHER).start("ada")
    old.start("bob").run(10)
    old.call("UNREGISTER", "ada", mailbox="ada")
    assert old.run(40) == {1}
    assert statuses(server) == ["offline", "online"]


def test_registration_that_the_disk_refuses_joins_no_lease() -> None:
    store = FullStore()
    server = InProcessBroker(store=store, embedding="none")
    program = Program(server).start("ada")
    store.full = True
    assert program.call("REGISTER", "bob", heartbeat=10)["code"] == "STORAGE_FULL"
    assert program.run(40) == {1}
    assert statuses(server) == ["online"]
    server.close()


# --- Users ------------------------------------------------------------------------------------------------------


def test_lease_belongs_to_its_user(scene: BrokersWithUsers) -> None:
    scene.grant("eve may manage $agents.>", "boss may manage $agents.>")
    eve, boss = (Program(scene.host, client=scene.client(user)) for user in ("eve", "boss"))
    eve.start("ada", "bob")
    assert boss.keep_alive() == 0
    assert boss.start("cleo").run(40) == {1}
    assert statuses(scene.host) == ["offline", "offline", "online"]
    assert eve.keep_alive() == 2


@pytest.mark.parametrize("end", ["removed", "expired"])
def test_agent_leaves_the_lease_with_its_grant(scene: BrokersWithUsers, end: str) -> None:
    until = datetime.fromtimestamp(scene.host.clock.real_ms() // 1000 + 60, UTC).strftime(
        "%Y-%m-%dT%H:%M"
    )
    scene.grant("eve may manage $agents.ada", f"eve may manage $agents.bob until={until}")
    program = Program(scene.host, client=scene.client()).start("ada", "bob")
    assert program.run(60 if end == "expired" else 10) == {2}
    if end == "removed":
        scene.grant("eve may manage $agents.ada")
    assert program.run(20) == {1}
    scene.host.advance(1)
    assert statuses(scene.host) == ["online", "offline"]


def test_grant_in_place_of_the_owner_token_gets_no_lease(scene: BrokersWithUsers) -> None:
    scene.grant("eve may manage $agents.>", "eve may manage ada")
    program = Program(scene.host, client=scene.client()).start("ada", mailbox=f"ada~{'t' * 26}")
    assert program.call("REPORT", "ada", mailbox="ada") == {"error": ""}
    assert program.keep_alive() == 0


# --- Restarts and other leaders ---------------------------------------------------------------------------------


def test_restart_keeps_a_live_agent_and_its_lease(server: InProcessBroker) -> None:
    Program(server).start("ada").run(120)
    before = stored(server)
    restart(server, down_s=1000)
    assert server.clock.wall_ms() - found(server)["ada"]["last_seen_ms"] == 10_000
    assert Program(server).run(50) == {1}
    assert (statuses(server), stored(server)) == (["online"], before)


@pytest.mark.parametrize("instances", [1, 2])
def test_last_seen_of_an_agent_that_died_in_an_outage(
    server: InProcessBroker, instances: int
) -> None:
    """With two instances, the card of the older one returns."""
    seen_ms = server.clock.wall_ms()
    Program(server).start("ada", description="old", heartbeat=20)
    if instances == 2:
        Program(server, OTHER).start("ada", description="new")
    restart(server, down_s=1000)
    server.advance(31)
    server.loop.run_until(lambda: found(server)["ada"]["description"] == "old")
    server.advance(30)
    assert [
        (each["status"], each["last_seen_ms"]) for each in found(server, status="any").values()
    ] == [("offline", seen_ms)]


@pytest.mark.parametrize("is_noticed", [True, False])
def test_restarts_do_not_keep_a_dead_agent(server: InProcessBroker, is_noticed: bool) -> None:
    Program(server).start("ada").run(20)
    if not is_noticed:
        restart(server)
    server.advance(31)
    dead = found(server, status="any")
    restart(server)
    assert (found(server, status="any"), statuses(server)) == (dead, ["offline"])
    restart(server, down_s=70)
    server.advance(1)
    assert without_expired_cards(stored(server)) == []


def test_restarts_do_not_keep_a_dead_agent_with_rare_heartbeats(broker: RegistryBroker) -> None:
    broker.register("ada", heartbeat=86_400, ttl=2 * 86_400)
    for _ in range(3):
        broker.restart()
        wait(broker, 86_400)
    assert without_expired_cards(rows(broker)) == []


def test_leases_follow_their_shards(cluster: InProcessCluster) -> None:
    program = Program(cluster["c"]).start(*NAMES, ttl=40)
    assert program.run(50) == {4}
    cluster.remove_leader(0)
    cluster.announce(0)
    assert [program.keep_alive(10) for _ in range(5)] == [{"error": ""}] * 5
    cluster.elect(0, "b")
    assert (statuses(cluster["c"]), program.run(10)) == (["online"] * 4, {4})
    cluster.reshape({range(1): "a", range(1, SLOTS // 2): "b"})
    assert (program.run(50), statuses(cluster["c"])) == ({4}, ["online"] * 4)
    cluster.advance(31)
    assert without_expired_cards(stored(cluster["c"])) == []
    assert not any(each.broker.registry.liveness.leases for each in cluster.brokers.values())


def test_batch_of_keepalives_does_not_wait_for_a_silent_leader(cluster: InProcessCluster) -> None:
    host = cluster["c"]
    clients, forwarded = [host.client() for _ in range(20)], host.router.forwarder.forwarded
    link = host.link("a")
    assert link is not None
    link.is_held = True
    subjects = [client.publish("AGENT.KEEPALIVE", {"lease": LEASE}) for client in clients]
    cluster.advance(3)
    assert [client.decode(subject) for client, subject in zip(clients, subjects, strict=True)] == [
        {"error": ""}
    ] * 20
    assert host.router.forwarder.forwarded == forwarded + 2


def test_one_user_cannot_fill_the_queue_of_keepalives(cluster: InProcessCluster) -> None:
    scene = BrokersWithUsers(*cluster.brokers.values())
    scene.grant()
    cluster["a"].router.keepalives.waiting.limit = 20
    eve = scene.client()
    subjects = [eve.publish("AGENT.KEEPALIVE", {"lease": LEASE}) for _ in range(20)]
    assert Program(scene.host, client=scene.client("boss")).keep_alive() == 0
    assert [eve.decode(each).get("code") for each in subjects] == [None] * 18 + [
        "LIMIT_EXCEEDED"
    ] * 2


def test_agent_of_release_0_6_joins_a_lease_with_a_report(server: InProcessBroker) -> None:
    Program(server).start("ada")
    old_rows.delete(server.broker.store, Table.AGENT, lambda key: key.endswith(pulse_key(b"")))
    server.restart()
    program = Program(server)
    assert program.call("REPORT", "ada")["leased"]
    assert program.run(40) == {1}


@pytest.mark.slow
def test_lookup_by_name_needs_only_its_shard(tmp_path: Path) -> None:
    nodes = DiscoveryCluster(tmp_path)
    nodes.register("ada")
    asking, other = sorted(nodes.members.keys() - {nodes.leader("ada").name})
    nodes.network.hold(asking, other)
    reply = nodes[asking].discover(name="ada")
    assert (reply["total"], reply["agents"][0]["name"], "partial" in reply) == (1, "ada", False)
    nodes.kill(nodes.leader("ada").name)
    reply = nodes.late(nodes[asking].send_discover({"name": "ada"}))
    assert (reply["agents"], reply["partial"]) == ([], True)
    nodes.close()


# --- Pauses of the broker ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("pause", ["advance", "jump_wall"], ids=["frozen", "asleep"])
def test_pause_expires_no_live_agent(scene: BrokersWithUsers, pause: str) -> None:
    host = scene.host
    live, dead = (
        Program(host).start("ada", "bob", ttl=40),
        Program(host, OTHER).start("cleo", ttl=40),
    )
    for name, fields in (("dan", {"heartbeat": 10}), ("eve", {})):
        live.client.publish("AGENT.REGISTER", {"name": name, "ttl": 40, **fields})
        host.loop.run_until(lambda: bool(live.client.received))
        live.client.received.clear()
        live.client.command("AGENT.REPORT", {"name": name})
    assert (live.keep_alive(), dead.keep_alive(9)) == (2, 1)
    seen, before = (
        {name: agent["last_seen_ms"] for name, agent in found(host).items()},
        stored(host),
    )
    getattr(host.clock, pause)(3600)
    assert {name: agent["last_seen_ms"] for name, agent in found(host).items()} == seen
    assert {agent["expires_at"] for agent in found(host).values()} == {
        host.clock.wall_ms() // 1000 + 40
    }
    host.advance(29)
    assert (statuses(host), stored(host)) == (["online"] * 5, before)
    assert live.keep_alive(2) == 2
    assert statuses(host) == ["online", "online", "offline", "offline", "online"]
    host.advance(10)
    assert sorted(found(host, status="any")) == ["ada", "bob"]


def test_pause_lets_no_instance_lapse(server: InProcessBroker) -> None:
    old, new = (
        Program(server).start("ada", description="old"),
        Program(server, OTHER).start("ada", description="new"),
    )
    server.clock.advance(3600)
    assert old.run(20) == {1}
    assert (
        found(server)["ada"]["description"],
        found(server)["ada"]["instances"],
        new.keep_alive(),
    ) == ("new", 2, 1)


def test_pause_does_not_revive_a_silent_agent(server: InProcessBroker) -> None:
    Program(server).start("ada").keep_alive(31)
    dead = found(server, status="any")
    server.clock.advance(20)
    assert (found(server, status="any"), statuses(server)) == (dead, ["offline"])
    server.clock.advance(50)
    assert statuses(server) == []


def test_frequent_pauses_keep_no_dead_agent_or_instance(server: InProcessBroker) -> None:
    live = Program(server).start("ada", description="live")
    Program(server, OTHER).start("ada", "bob", description="dead", ttl=25).keep_alive(0)
    for _ in range(8):
        server.clock.advance(100)
        assert live.call("REPORT", "ada")["leased"]
        server.advance(5)
    server.loop.run_until(lambda: not server.broker.registry._staged)
    assert [agent["description"] for agent in found(server, status="any").values()] == ["live"]


# --- Without a lease --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("verb", ["report", "register"])
@pytest.mark.parametrize("fields", [{"heartbeat": 10}, {}], ids=str)
def test_repeated_request_needs_no_commit(
    broker: RegistryBroker, model: WordModel, verb: str, fields: dict[str, int]
) -> None:
    body = {
        "name": "ada",
        "mailbox": f"ada~{'t' * 26}",
        "description": "maps",
        "ttl": 100,
        **fields,
    }
    for each in ("register", verb):
        broker.call(each, body)
    broker.run_until_indexed()
    before = rows(broker), list(model.texts)
    for step in range(30):
        wait(broker, 10)
        if step == 20:
            broker.restart()
        assert broker.send(verb, body) == [None]  # without an iteration of the loop
        assert broker.discover()["agents"][0]["last_seen_ms"] == broker.clock.wall_ms()
    broker.run_until_indexed()
    assert (rows(broker), model.texts) == before
    wait(broker, 61)
    broker.restart()
    assert (
        broker.discover(status="any")["agents"][0]["last_seen_ms"]
        == broker.clock.wall_ms() - 61_000
    )
    wait(broker, 39)
    assert broker.names(status="any") == []


def test_repeated_card_of_an_older_instance_writes_nothing(broker: RegistryBroker) -> None:
    for instance in ("old", "new", "old", "new"):
        broker.register("ada", instance=instance, heartbeat=10)
    for instance in ("old", "new"):
        broker.clock.advance(1)
        assert broker.send("register", {"name": "ada", "instance": instance, "heartbeat": 10}) == [
            None
        ]


@pytest.mark.parametrize("description", ["maps", ""])
def test_next_run_of_an_agent_embeds_nothing(
    broker: RegistryBroker, model: WordModel, description: str
) -> None:
    card = {
        "name": "ada",
        "mailbox": "ada",
        "description": description,
        "heartbeat": 10,
        "ttl": 100,
    }
    for instance in ("first", "second"):
        broker.call("register", {**card, "instance": instance})
        broker.run_until_indexed()
        broker.call("unregister", {**card, "instance": instance})
    for instance in ("crashes", "last"):
        broker.call("register", {**card, "instance": instance})
    broker.restart()
    broker.run_until_indexed()
    assert len(model.texts) == 1
    assert broker.names(semantic="ada", mode="semantic") == ["ada"]


def test_report_that_undoes_a_staged_change_is_stored(broker: RegistryBroker) -> None:
    idle = {"name": "ada", "status": "idle"}
    broker.register("ada")
    broker.call("report", idle)
    for verb, between in (("report", {**idle, "status": "busy"}), ("register", {"name": "ada"})):
        results = [broker.send(verb, between), broker.send("report", idle)]
        broker.loop.run_until(lambda results=results: all(results))  # type: ignore[misc]  # mypy cannot infer this lambda
        broker.restart()
        assert broker.names(status="idle") == ["ada"]
    broker.register("ada")
    broker.restart()
    assert "report" not in broker.discover(status="online")["agents"][0]
