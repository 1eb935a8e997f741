"""History gives way to new data and never to other programs, and no task passes the floor."""

import logging
import re
from contextlib import closing

import pytest

from broker_node.access.rules.principal import Principal
from broker_node.mailbox.disk_space import DiskReport
from mq9.common.config.limits import DISK_ALLOWANCE_FRACTION, DISK_FLOOR_FRACTION, RECLAIM_TICK_S
from mq9.testing.broker import InProcessBroker
from tests.support.shared_disk import SharedDisk

KIB = 1024
RESERVE, FREE_SPACE, SLACK = 1024 * KIB, 2048 * KIB, 256 * KIB
SIZE = 20 * KIB  # of a message, a step or a result
NOW = {"max_wait_ms": 0}


class Machine:
    """A broker on a disk with FREE_SPACE above its reserve, and one client."""

    def __init__(self, **settings):
        self.disk = SharedDisk(RESERVE + FREE_SPACE, RESERVE, SLACK)
        self.host = InProcessBroker(store=self.disk, embedding="none", **settings)
        self.connect()

    def connect(self):
        self.client = self.host.client()
        self.client.account = Principal("192.0.2.1")

    def restart(self):
        self.host.restart()
        self.connect()

    def wait(self, seconds=3):
        self.host.advance(seconds)

    def ask(self, command, body=None):
        reply = self.client.command(command, body)
        assert reply
        assert not reply.get("error"), reply
        return reply

    def create(self, box, **options):
        self.ask("MAILBOX.CREATE", {"name": box, "exist_ok": True, **options})

    def send(self, box, size=SIZE, **headers):
        """Returns the code of the error, if any."""
        self.wait(RECLAIM_TICK_S / 2)
        return self.client.send(box, b"x" * size, **headers).get("code")

    def fetch(self, box, **config):
        body = {"group_name": "g", "config": NOW | config}
        return self.ask(f"MSG.FETCH.{box}", body)["messages"]

    def process(self, box, count, **headers):
        """Send messages, and acknowledge each one."""
        self.create(box)
        for _ in range(count):
            assert self.send(box, **headers) is None
            self.ask(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": self.fetch(box)[0]["msg_id"]})

    def backlog(self, box, count):
        self.create(box)
        self.fetch(box)
        assert [self.send(box) for _ in range(count)] == [None] * count

    def begin_task(self, box):
        assert self.send(box, 10, task="new") is None
        (run,) = self.fetch(box, num_msgs=1, hold=True, fence=True, ack_wait_ms=600_000)
        return run | {"box": box}

    def update(self, run, **body):
        return self.client.command(*update_of(run, **body)).get("code")

    def run_tasks(self, box, count, *, is_read=True):
        self.create(box)
        for _ in range(count):
            run = self.begin_task(box)
            assert self.update(run, state="completed", result="r" * SIZE) is None
            if is_read:
                self.ask(f"TASK.GET.{box}.{run['task']}", {"limit": 0})

    def messages(self, box):
        return self.ask(f"MAILBOX.INFO.{box}")["messages"]

    def stored_bytes(self, box):
        return self.ask(f"MAILBOX.INFO.{box}")["bytes"]

    @property
    def is_alerting(self):
        return self.host.broker.disk.is_almost_full(self.disk.stat())


def update_of(run, **body):
    return f"TASK.UPDATE.{run['box']}.{run['task']}", {"fence": run["fence"], **body}


def step(size=SIZE):
    return [{"kind": "step", "name": "page", "value": "x" * size}]


@pytest.fixture
def machine():
    machine = Machine()
    yield machine
    machine.host.close()


# --- The watermark --------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_history_leaves_half_of_the_disk_to_other_workers(workers):
    machine = Machine(reuse_port=True)
    with closing(machine.host):
        machine.host.broker.disk.peers = {"other": DiskReport()} if workers > 1 else {}
        machine.process("jobs", 100)
        assert (machine.disk.free_bytes > RESERVE + FREE_SPACE // 2) == (workers > 1)
        assert machine.stored_bytes("jobs") > FREE_SPACE // 5
        machine.backlog("waiting", 3 * FREE_SPACE // 4 // SIZE)  # Only history has this limit.


@pytest.mark.slow
def test_worker_keeps_the_amount_of_history_that_it_starts_with():
    machine = Machine(reuse_port=True)
    with closing(machine.host):
        machine.process("jobs", 100)  # Without peers, this fills more than half of the disk.
        before = machine.messages("jobs")
        machine.restart()
        machine.host.broker.disk.peers = {"other": DiskReport()}
        machine.wait(30)
        assert machine.messages("jobs") == before
        machine.process("jobs", 300)
        assert machine.messages("jobs") >= 0.8 * before


def test_evictions_of_a_full_mailbox_are_logged(caplog):
    caplog.set_level(logging.INFO, "mq9.reclaim")
    machine = Machine(max_mailbox_bytes=10 * SIZE)
    with closing(machine.host):
        machine.run_tasks("jobs", 20)
        counters = machine.host.broker.counters
    logged = re.findall(r"evicted (\d+) tasks whose result was read", caplog.text)
    assert sum(map(int, logged)) == counters.tasks_evicted > len(logged)


@pytest.mark.slow
def test_queues_without_a_backlog_never_fill_the_disk(machine):
    for number in range(60):
        machine.process(f"jobs{number % 20}", 5)
    machine.wait()
    assert machine.disk.free_bytes > RESERVE + SLACK
    assert not machine.is_alerting
    assert machine.disk.used_bytes > FREE_SPACE // 2, "most of the room still has history"


def test_nothing_is_deleted_above_the_watermark(machine):
    machine.process("box", 60)
    machine.wait()
    assert machine.messages("box") == 60


@pytest.mark.slow
@pytest.mark.parametrize("history", ["messages", "tasks"])
def test_mailbox_that_is_not_in_memory_gives_way_to_a_backlog(machine, history):
    (machine.process if history == "messages" else machine.run_tasks)("idle", 60)
    machine.restart()
    machine.backlog("busy", 60)
    assert machine.stored_bytes("idle") < 20 * SIZE
    assert machine.messages("busy") == 60


@pytest.mark.slow
def test_mailboxes_lose_history_in_proportion_and_oldest_first(machine):
    machine.process("small", 16)
    machine.process("large", 48)
    machine.backlog("busy", 30)
    machine.wait()
    assert 8 <= machine.messages("small") < 16
    assert 24 <= machine.messages("large") < 48
    left = machine.ask("MSG.QUERY.large", {"limit": 100})["messages"]
    assert [each["msg_id"] for each in left] == list(range(49 - len(left), 49))


@pytest.mark.slow
def test_what_retention_protects_stays_on_a_full_disk(machine):
    machine.create("forever", retention="forever")
    machine.process("forever", 5)
    for number in range(5):
        machine.process("state", 1, key=f"key{number}")
    machine.create("kept", task_keep=3600)
    machine.run_tasks("kept", 5)
    machine.backlog("leased", 5)
    machine.fetch("leased", ack_wait_ms=600_000)
    machine.create("open")
    machine.update(machine.begin_task("open"), steps=step())
    machine.create("results")
    machine.run_tasks("results", 5, is_read=False)
    least_bytes = dict.fromkeys(["forever", "state", "kept", "leased", "results"], 5 * SIZE)

    machine.create("unread")
    while not machine.send("unread"):
        pass
    machine.wait(15)
    for box, size_bytes in (least_bytes | {"open": SIZE}).items():
        assert machine.stored_bytes(box) >= size_bytes, box
    assert machine.is_alerting


@pytest.mark.slow
def test_unread_results_stay_if_they_fill_the_disk(machine):
    machine.run_tasks("first", 60, is_read=False)
    stored_bytes = machine.stored_bytes("first")
    with pytest.raises(AssertionError, match="STORAGE_FULL"):
        machine.run_tasks("second", 120, is_read=False)
    machine.wait()
    assert machine.stored_bytes("first") > stored_bytes - SIZE  # only their inputs have gone
    assert "task_keep_s" in machine.client.send("second", bytes(SIZE), task="new")["error"]


def test_deletions_are_logged_with_mailbox_and_amount(machine, caplog):
    caplog.set_level(logging.INFO, "mq9.reclaim")
    machine.create("shown", public=True)
    machine.process("shown", 30)
    machine.process("secret", 30)
    before = machine.stored_bytes("shown")
    machine.backlog("busy", 40)
    machine.wait(11)
    logged = sum(map(int, re.findall(r"shown \((\d+) bytes\)", caplog.text)))
    assert logged == before - machine.stored_bytes("shown") > 0
    assert "$mailboxes." in caplog.text
    assert "secret" not in caplog.text
    assert len(caplog.records) == 2


# --- Other programs -------------------------------------------------------------------------------


@pytest.mark.parametrize("free_bytes", [RESERVE + KIB, RESERVE - KIB, 0])
def test_idle_broker_deletes_nothing_for_another_program(machine, free_bytes):
    machine.process("box", 30)
    machine.run_tasks("tasks", 20)
    machine.wait()
    used_bytes = machine.disk.used_bytes
    machine.disk.leave_free(free_bytes)
    machine.wait(15)
    assert machine.disk.used_bytes >= used_bytes


@pytest.mark.slow
def test_idle_broker_keeps_unread_results_that_passed_the_mark(machine):
    while machine.disk.stat().free_space_bytes >= machine.disk.stat().watermark_bytes - 3 * SIZE:
        machine.run_tasks("box", 1, is_read=False)
    machine.wait(61)
    stat = machine.disk.stat()
    assert stat.safe_space_bytes < stat.free_space_bytes < stat.watermark_bytes - 2 * SIZE
    machine.disk.leave_free(RESERVE // 2)
    machine.wait(15)
    assert machine.disk.used_bytes >= stat.used_bytes


def test_history_stays_if_it_is_too_little_to_open_the_disk(machine):
    machine.process("box", 5)
    machine.run_tasks("tasks", 3)
    machine.backlog("busy", 30)
    machine.wait()
    machine.disk.leave_free(RESERVE // 2)
    machine.wait(1)
    assert {machine.send("busy") for _ in range(40)} == {"STORAGE_FULL"}
    assert machine.send("box", 6 * SIZE) == "STORAGE_FULL"
    assert (machine.messages("box"), machine.stored_bytes("tasks") > 3 * SIZE) == (5, True)
    assert machine.is_alerting


@pytest.mark.parametrize("size", [10, 4 * SIZE])
def test_refused_submits_evict_no_unread_results(machine, size):
    machine.run_tasks("box", 8, is_read=False)
    machine.wait(61)
    stored_bytes = machine.stored_bytes("box")
    machine.disk.leave_free(0)
    machine.wait(1)
    for _ in range(5):
        machine.send("box", size, task="new")
    refusal = machine.client.send("box", bytes(SIZE), task="new")
    machine.wait(5)
    assert machine.stored_bytes("box") > stored_bytes - KIB
    assert refusal["code"] == "STORAGE_FULL"
    assert "This mailbox" not in refusal["error"], "the other program is the cause"


def test_submit_displaces_read_results_only_if_they_are_enough(machine):
    machine.run_tasks("box", 8, is_read=False)
    machine.run_tasks("box", 2)
    machine.wait(61)
    stored_bytes = machine.stored_bytes("box")
    machine.disk.leave_free(RESERVE // 2)
    machine.wait(1)
    assert machine.send("box", 4 * SIZE, task="new") == "STORAGE_FULL"
    assert machine.stored_bytes("box") == stored_bytes
    assert machine.send("box", SIZE // 2, task="new") is None


@pytest.mark.slow
def test_refused_submit_evicts_none_of_many_read_results(machine):
    machine.run_tasks("box", 40)
    machine.disk.leave_free(0)
    machine.wait(1)
    stored_bytes = machine.stored_bytes("box")
    assert machine.client.send("box", bytes(39 * SIZE), task="new")["code"] == "STORAGE_FULL"
    assert machine.stored_bytes("box") == stored_bytes


@pytest.mark.slow
def test_read_results_give_way_beside_another_program(machine):
    """The program leaves less free space than the safe distance."""
    machine.disk.leave_free(RESERVE + SLACK * 11 // 8)
    machine.run_tasks("box", 60)


def test_unread_results_do_not_open_a_disk_that_they_fill(machine):
    machine.run_tasks("box", 17, is_read=False)
    machine.wait(61)
    machine.disk.leave_free(RESERVE - SIZE)
    for _ in range(2):
        machine.wait(5)
        assert machine.send("box", SIZE, task="new") == "STORAGE_FULL"
    assert machine.stored_bytes("box") > 17 * SIZE


def test_overdraft_evicts_no_unread_results_for_nothing(machine):
    """Accepted tasks make the store grow, but all its results could not open the disk."""
    machine.run_tasks("results", 10, is_read=False)
    runs = tasks_on_a_full_disk(machine, 3)
    machine.wait(61)
    stored_bytes = machine.stored_bytes("results")
    assert [machine.update(run, steps=step()) for run in runs] == [None] * 3
    machine.wait(15)
    assert machine.stored_bytes("results") == stored_bytes


@pytest.mark.parametrize("is_restarted", [False, True])
def test_refused_client_gets_space_if_there_is_enough_history(machine, is_restarted):
    machine.process("box", 60)
    machine.create("other")
    machine.wait()
    machine.disk.leave_free(RESERVE // 2)
    if is_restarted:
        machine.restart()
    machine.wait()
    assert not machine.is_alerting, "the history counts as available"
    assert machine.send("other") == "STORAGE_FULL"
    machine.wait(5)
    assert machine.send("other") is None
    assert machine.messages("box") >= 35, "only as much as was needed"


def test_alert_fires_if_only_the_data_file_has_free_space(machine):
    machine.process("box", 60)
    machine.disk.leave_free(RESERVE // 8)
    machine.wait()
    assert machine.is_alerting


def test_history_gives_way_for_the_disk_of_a_follower_only(machine):
    machine.process("box", 20)
    machine.host.broker.commit.followers = lambda: ["follower"]
    disk = machine.host.broker.disk
    request = DiskReport(delete_bytes=4 * SIZE, count_bytes=FREE_SPACE)
    disk.peers = {"stranger": request}
    machine.wait()
    assert (machine.messages("box"), disk.report.history_bytes.get("stranger", 0)) == (20, 0)
    disk.peers = {"follower": DiskReport(count_bytes=FREE_SPACE)}
    machine.wait()
    assert disk.report.history_bytes == {"follower": machine.stored_bytes("box")}
    disk.peers = {"follower": request}
    machine.wait(RECLAIM_TICK_S)
    assert machine.messages("box") in (15, 16)


@pytest.mark.parametrize(("in_sync", "left"), [(["follower"], {0}), ([], {15, 16})])
def test_request_of_a_lagging_follower_counts_once(machine, in_sync, left):
    machine.process("box", 20)
    commit = machine.host.broker.commit
    commit.followers, commit.in_sync_followers = lambda: ["follower"], lambda: in_sync
    machine.host.broker.disk.peers = {"follower": DiskReport(delete_bytes=4 * SIZE)}
    machine.wait(10)
    assert machine.messages("box") in left


# --- The floor ------------------------------------------------------------------------------------


def tasks_on_a_full_disk(machine, count):
    machine.create("box")
    runs = [machine.begin_task("box") for _ in range(count)]
    machine.disk.leave_free(RESERVE - 1)
    machine.wait(1)
    return runs


@pytest.mark.parametrize("are_concurrent", [False, True])
def test_steps_of_many_tasks_stop_above_the_floor(machine, are_concurrent):
    runs = tasks_on_a_full_disk(machine, 60)
    for run in runs:
        machine.client.publish(*update_of(run, steps=step()))
        if not are_concurrent:
            machine.host.loop.run()
    machine.wait(1)
    assert abs(machine.disk.free_bytes - DISK_ALLOWANCE_FRACTION * RESERVE) < 2 * SIZE
    assert machine.update(runs[-1], steps=step(2 * SIZE)) == "STORAGE_FULL"
    machine.disk.other_bytes = 0
    machine.wait(1)
    assert machine.update(runs[-1], steps=step(2 * SIZE)) is None


def test_only_large_results_wait_at_the_floor(machine):
    runs = tasks_on_a_full_disk(machine, 40)
    machine.ask("MAILBOX.UPDATE.box", {"task_keep": 3600})
    codes = [machine.update(run, state="completed", result="r" * SIZE) for run in runs]
    assert set(codes) == {None, "STORAGE_FULL"}
    assert abs(machine.disk.free_bytes - DISK_FLOOR_FRACTION * RESERVE) < 2 * SIZE
    machine.disk.leave_free(0)
    assert machine.update(runs[-1], state="completed", result="done") is None


def test_floor_of_a_follower_stops_the_allowance(machine):
    machine.create("box")
    run = machine.begin_task("box")
    commit, disk = machine.host.broker.commit, machine.host.broker.disk
    commit.in_sync_followers = lambda: ["follower"]
    commit.have_replicas_space = commit.have_replicas_reserve = lambda: False
    machine.wait(1)
    disk.peers = {"follower": DiskReport(reserve_left=0.7)}
    assert machine.update(run, steps=step()) is None
    disk.peers = {"follower": DiskReport(reserve_left=0.6)}
    assert machine.update(run, steps=step(2 * SIZE)) == "STORAGE_FULL"


@pytest.mark.slow
def test_sends_between_two_ticks_cannot_use_up_the_reserve(machine):
    machine.disk.size_bytes, machine.disk.reserve_bytes = 24 << 20, 16 << 20
    machine.create("box")
    codes = [machine.client.send("box", bytes(512 * KIB)).get("code") for _ in range(40)]
    assert codes[-1] == "STORAGE_FULL"
    assert machine.disk.free_bytes > 11 << 20
