"""The workload of clusters: SENDs with three replicas, under a load that grows with the nodes."""

import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.broker import Load
from bench.jetstream_cluster import JetStreamCluster
from bench.mq9_cluster import Mq9Cluster
from bench.workloads.queues import PAYLOAD
from bench.workloads.servers import measure_idle_share, used_s

_MAILBOXES: Final = 60  # In JetStream, each is a stream.
_CLIENTS_PER_NODE: Final = 4
_WARM_UP_S: Final = 1
_MEASURED_S: Final = 4


def cluster_sends(open_per_node: int, *, nodes: int, is_mq9: bool) -> float:
    """Return the CPU time of all processes of a new cluster for one SEND."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-")))
        load = Load(directory)
        cluster: Mq9Cluster | JetStreamCluster
        if is_mq9:
            cluster = Mq9Cluster(directory / "cluster", stack, brokers=nodes)
            cluster.add_mailboxes("many", _MAILBOXES)
            prefix, good_reply = "$mq9.AI.MSG.SEND", '"error":""'
        else:
            cluster = JetStreamCluster(directory / "cluster", stack, nodes=nodes)
            cluster.many(_MAILBOXES, is_one_stream=False)
            prefix, good_reply = "load", '"seq":'
        arguments = (
            "send",
            ",".join(map(str, cluster.ports)),
            f"{prefix}.many.#{_MAILBOXES}",
            nodes * _CLIENTS_PER_NODE,
            max(1, open_per_node // _CLIENTS_PER_NODE),
            len(PAYLOAD),
        )
        pids = cluster.pids()
        idle_share = measure_idle_share(pids)
        load.run(*arguments, _WARM_UP_S, good_reply, cluster.id_header, seconds=_WARM_UP_S)
        before_s = used_s(pids)
        sent = load.run(*arguments, _MEASURED_S, good_reply, cluster.id_header, seconds=_MEASURED_S)
        return float((used_s(pids) - before_s - idle_share * sent["seconds"]) / sent["messages"])
