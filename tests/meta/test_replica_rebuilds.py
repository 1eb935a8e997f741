"""When the replicas of a missing broker are rebuilt, where they go, and what the operator reads."""

import logging

import pytest

from broker_node.cli.clusters.cluster_drain import Drain
from meta_service.api.missing_brokers import rebuild_text
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.controller import MOVES_PER_BROKER_MAX
from mq9.common.config.features import FULL_BROKERS, HISTORY_CENSUS, REPLICA_REBUILDS
from tests.meta.planned import Planned, names

pytestmark = pytest.mark.slow

AFTER_S = 20
SLOTS = 24
SLOT_BYTES = 1000


class Cluster(Planned):
    """Each letter of `zones` is the zone of a broker; `-` is none. `spare` has the small disks."""

    def __init__(self, zones="----", copies=3, level=REPLICA_REBUILDS):
        self.spare = {}
        self.history_bytes = 0  # of each slot
        self.level = level
        self._zones = dict(zip(names(len(zones)), zones, strict=True))
        super().__init__(len(zones), copies, SLOTS, level)
        self.configure(min_in_sync=min(2, copies), rebuild_after_s=AFTER_S)

    def start(self, *nodes, **_):
        for name in nodes:
            zone = self._zones.get(name, "").strip("-")
            super().start(name, zone=zone, feature_level=self.level)

    def configure(self, **values):
        self.apply("configure", meta.Configure(**values))

    def plan_round(self):
        held = self.held
        for name in filter(self.view.is_serving, self.view.brokers):
            heartbeat = meta.HeartbeatRequest(
                node=name,
                used_bytes=held[name] * SLOT_BYTES,
                spare_bytes=self.spare.get(name, 1 << 40),
                disk_full=name in self.full,
            )
            for slot in self.view.slots.values() if self.wants_census else ():
                if slot.primary == name:
                    size = heartbeat.slot_sizes.add(
                        slot=slot.slot, history_bytes=self.history_bytes
                    )
                    size.kept_bytes = SLOT_BYTES - self.history_bytes
            self.planner.balancer.rebuilds.on_heartbeat(heartbeat)
        return super().plan_round()

    @property
    def wants_census(self):
        return self.planner.balancer.rebuilds.wants_census

    def fill(self, *nodes):
        """The disks of these brokers are full, so they leave the in-sync sets."""
        self.full, self.lagging = set(nodes), set(nodes)
        for name in nodes:
            self.stop(name)
            self.start(name)

    def wait(self, seconds=2 * AFTER_S):
        for _ in range(seconds):
            self.plan_round()

    def report(self, name="b0"):
        [found] = [each for each in self.planner.balancer.rebuilds.reports if each.node == name]
        return found.rebuild, rebuild_text(found)

    @property
    def lost(self):
        return [name for name, broker in self.view.brokers.items() if broker.is_lost]

    @property
    def moving(self):
        return [shard for shard in self.view.shards() if shard.adding]

    @property
    def is_replicated(self):
        copies = self.view.config.replication_factor
        return all(len(each.isr) == len(each.replicas) == copies for each in self.view.shards())

    def drain_obstacle(self, name):
        view = self.view
        delta = meta.Delta(
            config=view.config, brokers=view.brokers.values(), slots=view.slots.values()
        )
        return Drain(delta, name).obstacle()

    def begin_rebuild(self):
        """Lose b0. Its copies begin, but do not end."""
        self.can_copy = False
        self.stop("b0")
        self.wait(AFTER_S + 4)
        assert self.moving


def test_replicas_are_rebuilt_after_the_time(caplog):
    caplog.set_level(logging.INFO, "meta_service.replica_rebuilds")
    cluster = Cluster()
    cluster.stop("b0")
    cluster.wait(AFTER_S)
    waiting = "the replicas of b0 will be rebuilt once it has been missing for 20 s"
    assert cluster.report() == ("waiting", f"{waiting} (missing for 19 s)")
    assert (cluster.lost, cluster.moving, caplog.messages) == ([], [], [waiting])

    cluster.wait()
    assert cluster.is_replicated
    assert cluster.held == dict.fromkeys(["b1", "b2", "b3"], SLOTS)
    done = "the replicas of b0 are rebuilt: start it, or run `mq9 cluster forget b0`"
    assert cluster.report() == ("done", done)
    assert "are being rebuilt" in caplog.messages[1]
    assert caplog.messages[-1] == done


def test_shard_below_min_in_sync_is_rebuilt():
    cluster = Cluster(copies=2)
    cluster.stop("b0")
    cluster.wait()
    assert cluster.is_replicated


def test_rebuild_is_throttled_and_keeps_running_replicas():
    cluster = Cluster("------")
    cluster.begin_rebuild()
    rebuilding = [shard for shard in cluster.moving if "b0" in shard.replicas]
    assert [list(shard.removing) for shard in rebuilding] == [["b0"]] * MOVES_PER_BROKER_MAX
    assert cluster.report()[0] == "running"
    assert "other moves come first" in {job.reason for job in cluster.planner.balancer.jobs.current}


# --- Time -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("event", ["meta failover", "short return"])
def test_time_begins_again(event):
    cluster = Cluster()
    cluster.stop("b0")
    cluster.wait(AFTER_S - 1)
    if event == "meta failover":
        cluster.change_meta_leader()
    else:
        cluster.start("b0")
        cluster.stop("b0")
    cluster.wait(AFTER_S)
    assert cluster.lost == []
    cluster.wait(1)
    assert cluster.lost == ["b0"]


def test_pause_and_missing_majority_do_not_count():
    cluster = Cluster()
    cluster.stop("b0")
    cluster.wait(2)
    cluster.now_s += 10 * AFTER_S
    cluster.wait(1)
    for _ in range(2 * AFTER_S):
        cluster.planner.balancer.rebuilds.skip_time(cluster.now_s + 1)
        cluster.plan_round()
    assert cluster.report()[1].endswith("(missing for 1 s)")


def test_last_broker_of_a_slow_restart_gets_the_whole_time():
    cluster = Cluster("------")
    cluster.stop("b0")
    cluster.stop("b3")
    cluster.wait()
    many = "2 of 6 brokers are missing at once; start them"
    assert cluster.report() == ("blocked", f"the replicas of b0 cannot be rebuilt: {many}")
    cluster.start("b3")
    cluster.wait(AFTER_S)
    assert cluster.lost == []
    cluster.wait(1)
    assert cluster.lost == ["b0"]


def test_rebuild_continues_under_a_new_meta_leader():
    cluster = Cluster()
    cluster.begin_rebuild()
    cluster.change_meta_leader()
    cluster.can_copy = True
    cluster.wait(AFTER_S // 2)
    assert cluster.is_replicated


# --- Obstacles ------------------------------------------------------------------------------------


def test_few_brokers_of_a_large_cluster_are_rebuilt_at_once():
    cluster = Cluster("-------")
    shard = cluster.view.shards()[0]
    for name in shard.replicas[:2]:
        cluster.stop(name)
    cluster.wait()
    assert cluster.is_replicated


def test_running_rebuild_stops_when_many_are_missing():
    cluster = Cluster("------")
    cluster.begin_rebuild()
    receivers = {name for shard in cluster.moving for name in shard.adding}
    second = next(name for name in names(6, 1) if name not in receivers)
    cluster.stop(second)
    cluster.can_copy = True
    cluster.wait()
    assert cluster.held["b0"] > 0
    assert (cluster.report()[0], cluster.moving) == ("blocked", [])
    cluster.start(second)
    cluster.wait()
    assert cluster.is_replicated


@pytest.mark.parametrize(
    ("zones", "copies", "settings", "state", "reason"),
    [
        ("---", 3, {}, "blocked", "no further broker can take a replica"),
        ("abcc", 3, {}, "blocked", "a shard would be in fewer zones"),
        ("----", 1, {}, "blocked", "a shard has no leader to copy from"),
        ("----", 3, {"rebalance": False}, "blocked", "automatic moves are off"),
        ("----", 3, {"rebuild_after_s": 0}, "off", "automatic rebuilds are off"),
    ],
)
def test_obstacle_is_named_and_nothing_changes(zones, copies, settings, state, reason):
    cluster = Cluster(zones, copies)
    cluster.configure(**settings)
    cluster.stop("b0")
    held = cluster.held
    cluster.wait()
    assert (cluster.lost, cluster.held, cluster.report()[0]) == ([], held, state)
    assert reason in cluster.report()[1]


def test_added_broker_ends_the_obstacle():
    cluster = Cluster("abc")
    cluster.stop("b0")
    cluster.wait()
    cluster.start("b3")
    cluster.wait()
    assert cluster.is_replicated


def test_nothing_starts_during_an_upgrade():
    cluster = Cluster(level=REPLICA_REBUILDS - 1)
    assert cluster.view.config.rebuild_after_s == 0
    # as in a new cluster whose meta nodes are newer than its brokers
    cluster.view.config.rebuild_after_s = AFTER_S
    cluster.stop("b0")
    cluster.wait()
    assert cluster.lost == []
    assert "have been upgraded" in cluster.report()[1]


def test_only_complete_copy_stays_on_the_lost_broker():
    cluster = Cluster()
    shard = next(each for each in cluster.view.shards() if each.primary == "b0")
    incarnation = cluster.view.brokers["b0"].incarnation
    alone = meta.AlterIsrRequest(node="b0", incarnation=incarnation)
    alone.changes.add(
        slot=shard.slot, epoch=shard.epoch, ver=shard.ver, isr=["b0"], incarnations=[incarnation]
    )
    cluster.apply("alter_isr", alone)
    cluster.stop("b0")
    cluster.wait()
    [kept] = [each for each in cluster.view.shards() if "b0" in each.replicas]
    assert (kept.slot, kept.primary, kept.isr, kept.adding) == (shard.slot, "", ["b0"], [])
    text = "the replicas of b0 cannot be rebuilt: a shard has no leader to copy from"
    assert cluster.report() == ("blocked", text)


def test_replicas_stay_in_their_zone():
    cluster = Cluster("aabbcc")
    cluster.stop("b0")
    cluster.wait()
    assert cluster.is_replicated
    assert cluster.held["b1"] == SLOTS


def test_rebuild_waits_for_disk_space():
    cluster = Cluster("aabc")
    needed_bytes = cluster.held["b0"] * SLOT_BYTES
    cluster.spare["b1"] = SLOT_BYTES
    cluster.stop("b0")
    cluster.wait()
    text = "the replicas of b0 cannot be rebuilt: too little disk space on b1"
    assert (cluster.report(), cluster.lost) == (("blocked", text), [])
    cluster.spare["b1"] = needed_bytes + 1
    cluster.wait()
    assert cluster.is_replicated


def test_running_copies_count_against_disk_space():
    cluster = Cluster("aabc")
    sizes = [each.slots_after + 1 for each in cluster.view.shards() if "b0" in each.replicas]
    assert len(sizes) > 1
    cluster.spare["b1"] = max(sizes) * SLOT_BYTES + 1
    cluster.begin_rebuild()
    assert sum(shard.slots_after + 1 for shard in cluster.moving) <= max(sizes)


def test_small_disk_is_passed_over():
    cluster = Cluster("-----")
    before = {slot.slot for slot in cluster.view.slots.values() if "b1" in slot.replicas}
    cluster.spare["b1"] = 0
    cluster.stop("b0")
    cluster.wait()
    assert cluster.is_replicated
    assert {slot.slot for slot in cluster.view.slots.values() if "b1" in slot.replicas} <= before


@pytest.mark.parametrize("is_drained", [False, True])
def test_other_receiver_takes_over_from_a_stopped_one(is_drained):
    cluster = Cluster("-------", copies=2)
    if is_drained:
        cluster.drain("b0")
    cluster.begin_rebuild()
    [shard, *_] = [each for each in cluster.moving if "b0" in each.removing]
    cluster.stop(shard.adding[0])
    cluster.wait(3)
    assert shard.adding[0] not in cluster.view.slots[shard.slot].adding


# --- Returns and operators ------------------------------------------------------------------------


@pytest.mark.parametrize("has_ended", [False, True])
def test_broker_that_returns_gets_its_share_back(has_ended):
    cluster = Cluster()
    share = cluster.held["b0"]
    cluster.begin_rebuild()
    cluster.can_copy = True
    if has_ended:
        cluster.wait()
    cluster.start("b0")
    cluster.settle()
    assert cluster.is_replicated
    assert abs(cluster.held["b0"] - share) <= 1
    assert (cluster.lost, cluster.planner.balancer.rebuilds.reports) == ([], [])


def test_late_declaration_does_not_hit_a_returned_broker():
    cluster = Cluster()
    late = pb.DeclareLost(node="b0", incarnation=cluster.view.brokers["b0"].incarnation)
    cluster.stop("b0")
    cluster.start("b0")
    cluster.apply("declare_lost", late)
    cluster.stop("b0")
    cluster.apply("declare_lost", late)
    assert cluster.lost == []


def test_drain_of_many_missing_brokers_rebuilds_at_once():
    cluster = Cluster("------")
    dead = cluster.view.shards()[0].replicas[:2]
    for name in dead:
        cluster.stop(name)
    cluster.wait()
    assert cluster.report(dead[0])[0] == "blocked"
    cluster.can_copy = False
    cluster.drain(*dead)
    cluster.wait(2)
    assert (cluster.report(dead[0])[0], cluster.drain_obstacle(dead[0])) == ("running", "")
    cluster.can_copy = True
    cluster.wait(AFTER_S - 3)
    assert cluster.is_replicated


def test_drain_does_not_halt_a_running_rebuild():
    cluster = Cluster(copies=2)
    cluster.begin_rebuild()
    cluster.drain("b0")
    cluster.can_copy = True
    cluster.wait()
    assert cluster.is_replicated


def test_cancelled_drain_gives_the_broker_its_time_again():
    cluster = Cluster(copies=2)
    cluster.can_copy = False
    cluster.stop("b0")
    cluster.drain("b0")
    cluster.plan_round()
    cluster.apply("drain", meta.Drain(node="b0", cancel=True))
    cluster.wait(AFTER_S // 2)
    assert (cluster.lost, cluster.report()[0]) == ([], "waiting")


def test_drain_rebuilds_despite_zones_and_small_disks():
    cluster = Cluster("abb", copies=2)
    cluster.spare.update(b1=0, b2=0)
    cluster.stop("b0")
    cluster.drain("b0")
    cluster.wait()
    assert cluster.is_replicated


@pytest.mark.parametrize("state", ["off", "blocked", "done"])
def test_lost_broker_does_not_delay_another_drain(state):
    cluster = Cluster("------")
    cluster.begin_rebuild()
    cluster.can_copy = True
    if state == "off":
        cluster.configure(rebuild_after_s=0)
    elif state == "done":
        cluster.wait()
    cluster.spare.update(dict.fromkeys(names(6), 0))
    cluster.wait()
    assert cluster.report()[0] == state
    sharing = (each for each in cluster.view.shards() if "b0" in each.replicas)
    drained = max(next(sharing, cluster.view.shards()[0]).replicas)
    cluster.drain(drained)
    cluster.wait()
    assert cluster.held[drained] == 0


def test_move_ends_although_a_staying_replica_is_lost():
    cluster = Cluster("-----", copies=2)
    cluster.can_copy = False
    cluster.drain("b0")
    cluster.plan_round()
    [staying] = {*cluster.moving[0].replicas} - {"b0"}
    cluster.stop(staying)
    cluster.can_copy = True
    cluster.wait()
    assert cluster.is_replicated
    assert (cluster.report(staying)[0], cluster.held["b0"]) == ("done", 0)


def test_move_that_cannot_end_blocks_the_rebuild():
    cluster = Cluster("-------")
    cluster.configure(min_in_sync=3)
    cluster.begin_rebuild()
    shard = next(each for each in cluster.moving if "b0" in each.removing)
    staying = next(name for name in shard.isr if name != shard.primary)
    cluster.stop(staying)
    cluster.can_copy = True
    cluster.wait()
    state, text = cluster.report(staying)
    assert state == "blocked"
    assert text.endswith(f"an earlier move needs 3 replicas in sync; start {staying}")
    cluster.start(staying)
    cluster.wait()
    assert cluster.is_replicated


def test_drain_of_an_operator_accepts_fewer_zones():
    cluster = Cluster("abcc")
    cluster.stop("b0")
    cluster.wait()
    cluster.drain("b0")
    cluster.wait()
    assert cluster.is_replicated
    assert cluster.planner.balancer.rebuilds.reports == []


# --- History, and full disks ----------------------------------------------------------------------


@pytest.mark.parametrize(("history_bytes", "state"), [(900, "done"), (10, "blocked")])
def test_history_is_space_for_a_rebuild_but_backlog_is_not(history_bytes, state):
    cluster = Cluster(level=HISTORY_CENSUS)
    cluster.spare, cluster.history_bytes = dict.fromkeys(names(4), 0), history_bytes
    cluster.stop("b0")
    cluster.wait(AFTER_S // 2 - 1)
    assert not cluster.wants_census, "a restart causes no count"
    assert "will be rebuilt" in cluster.report()[1]
    cluster.wait()
    assert cluster.report()[0] == state
    assert cluster.wants_census == (state == "blocked")


def test_broker_that_stays_full_is_replaced_until_a_restart():
    cluster = Cluster(level=FULL_BROKERS)
    cluster.fill("b0")
    cluster.wait(AFTER_S - 1)
    assert "once it has been full for 20 s" in cluster.report()[1]
    cluster.wait()
    assert cluster.is_replicated
    assert "add space, and restart it" in cluster.report()[1]

    cluster.fill()  # Without replicas it has free space, but they would fill it again.
    cluster.settle()
    assert cluster.held["b0"] == 0
    cluster.stop("b0")
    cluster.start("b0")
    cluster.settle()
    assert cluster.held["b0"] > 0


@pytest.mark.parametrize("case", ["short", "in sync", "many", "old release", "no receiver"])
def test_full_broker_is_not_replaced(case):
    level = REPLICA_REBUILDS if case == "old release" else FULL_BROKERS
    cluster = Cluster("---" if case == "no receiver" else "-----", level=level)
    if case == "in sync":
        cluster.full = {"b0"}
    else:
        cluster.fill(*names(2 if case == "many" else 1))
    if case == "short":
        cluster.wait(AFTER_S - 2)
        cluster.fill()
        cluster.wait(2)
        cluster.fill("b0")
    cluster.wait(AFTER_S - 2 if case == "short" else 2 * AFTER_S)
    assert cluster.lost == []
