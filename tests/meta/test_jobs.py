"""Whatever the shards still need is listed with its reason, and becomes a problem if it makes no progress."""

from broker_node.cli.clusters.cluster_status import ClusterStatus
from meta_service.api.jobs import COPY, DELETION, HAND_OVER, MOVE, SPLIT, new_job
from meta_service.api.summary import summary
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import JOB_STALLED_S
from tests.meta.planned import Planned


def wait(cluster: Planned, seconds: int = JOB_STALLED_S + 20) -> set[tuple[str, str]]:
    """The kinds and reasons of the jobs after this time."""
    for _ in range(seconds):
        cluster.plan_round()
    return {(job.kind, job.reason) for job in cluster.planner.balancer.jobs.current}


def status(cluster: Planned) -> ClusterStatus:
    view = meta.Delta(
        config=cluster.view.config,
        brokers=cluster.view.brokers.values(),
        slots=cluster.view.slots.values(),
    )
    return ClusterStatus(
        view,
        summary(view.config, view.brokers, view.slots),
        [],
        {},
        {},
        cluster.planner.balancer.jobs.current,
    )


def test_cluster_at_rest_has_no_jobs() -> None:
    cluster = Planned(3)
    cluster.start("b3")
    assert wait(cluster, 1)
    cluster.settle()
    assert (wait(cluster, 2), cluster.ask("b0").stalled, status(cluster).problems()) == (
        set(),
        "",
        [],
    )


def test_reason_of_a_broker_reaches_status_and_console(capsys) -> None:
    cluster = Planned(3)
    cluster.can_reshape = False
    cluster.reports = [new_job(shard, SPLIT, reason="there is no room") for shard in cluster.shards]
    cluster.start("b3")
    assert (SPLIT, "there is no room") in wait(cluster, 30)
    assert not status(cluster).problems()
    wait(cluster)
    [problem] = status(cluster).problems()
    assert problem.startswith("the split of slots ")
    assert problem.endswith("(and 2 more jobs): there is no room")
    assert cluster.ask("b3").stalled == problem
    status(cluster).print(as_json=False, with_slots=False, all_groups=False)
    assert "\tthere is no room\n" in capsys.readouterr().out


def test_split_names_the_replica_that_it_needs() -> None:
    cluster = Planned(3)
    cluster.stop("b2")
    cluster.start("b3")
    assert (SPLIT, "b2 must be in sync") in wait(cluster)
    assert "b2 must be in sync" in cluster.ask("b0").stalled


def test_drain_names_what_it_waits_for() -> None:
    cluster = Planned(4)
    cluster.full = {"b0"}
    cluster.plan_round()
    cluster.drain("b3")
    assert (MOVE, "the disk of b0 is full") in wait(cluster)
    cluster.apply("configure", meta.Configure(rebalance=False))
    assert wait(cluster) == {
        (MOVE, "b3 is drained, but automatic moves are off: run `mq9 cluster rebalance --auto`")
    }


def test_copy_that_begins_again_makes_no_progress() -> None:
    cluster = Planned(4)
    cluster.can_copy = False
    cluster.drain("b3")
    wait(cluster, 3)
    cluster.reports = [
        new_job(range(job.slot, job.last_slot + 1), COPY, job.node)
        for job in status(cluster).jobs
        if job.kind == COPY
    ]
    for period, is_stalled in ((1000, False), (10, True)):
        for second in range(JOB_STALLED_S + 5):
            for job in cluster.reports:
                job.done_bytes = second % period
            cluster.plan_round()
        assert ("the copy of" in cluster.ask("b0").stalled) is is_stalled


def test_memory_mailboxes_are_a_reason_but_no_problem() -> None:
    cluster = Planned(3)
    slot = cluster.view.slots[0]
    cluster.apply(
        "transfer",
        meta.TransferPrimary(slot=0, epoch=slot.epoch, ver=slot.ver, to=slot.replicas[1]),
    )
    cluster.kept = set(range(256))
    assert wait(cluster) == {(HAND_OVER, "it has memory mailboxes")}
    assert not status(cluster).problems()


def test_replica_that_is_not_deleted_is_listed() -> None:
    cluster = Planned(3)
    cluster.reports = [new_job(range(4), DELETION, "b0", "no confirmation")]
    assert wait(cluster) == {(DELETION, "no confirmation")}
    cluster.reports = []
    assert wait(cluster, 3) == set()
