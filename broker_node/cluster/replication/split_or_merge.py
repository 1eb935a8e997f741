"""What the leader does to split or merge its shards (docs/design/cluster.md#shards).

1. Close the partitions.
2. Wait until everything is committed.
3. Send the ends of the logs to the meta service.
4. Wait for the view.

From the third step on, the meta service can apply the request at any time. So the logs must not
grow until it has refused the request, or until the view has a newer version of one of the shards.
"""

from collections.abc import Sequence
from typing import Final

from broker_node.base.callbacks import ignore_result
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.replicator import Replicator
from meta_service.api.v1 import meta_pb2 as meta

STORE_S: Final = 1.0  # the time for step 2, after which the partitions open again
# The same, if the last changes can be the rows of hundreds of thousands of leases.
PATIENT_STORE_S: Final = 30.0


class SplitOrMerge:
    """One attempt to split or merge shards.

    Until it `is_over`, the owner calls `step`, and sends the returned request.
    """

    def __init__(
        self,
        replicator: Replicator,
        leaders: Sequence[Leader],
        cuts: Sequence[int],
        *,
        is_patient: bool = False,
    ) -> None:
        """Close the shards of `leaders`. This broker must serve them, so no former leader does.

        With `is_patient`, the last changes can be so large that a replica leaves the in-sync set
        for a moment. The attempt then waits longer, and also for that replica.
        """
        self.is_over = False
        self._replicator = replicator
        self._leaders = leaders
        self._cuts = cuts
        self._request: meta.Reshape | None = None
        self._has_reply = False
        self._is_patient = is_patient
        for leader in leaders:
            replicator.close_for_hand_over(leader, keeps_memory=True)
            leader.commit.then(ignore_result)
        self._until_s = replicator.now_s() + (PATIENT_STORE_S if is_patient else STORE_S)

    def step(self) -> meta.Reshape | None:
        """Advance, and return the request for the meta service while that needs a reply."""
        if self._request is not None:
            if self._has_view_changed(self._request):
                self._end()
        elif all(map(self._has_stored_all, self._leaders)):
            self._request = meta.Reshape(cuts=self._cuts)
            for leader in self._leaders:
                leader.on_partition_closed()  # From now on, nothing can stage a change.
                self._request.shards.add(
                    slot=leader.slot,
                    epoch=leader.epoch,
                    ver=leader.view.ver,
                    offset=leader.log.last,
                )
        else:
            is_late = self._replicator.now_s() >= self._until_s
            if is_late or any(leader.is_ended for leader in self._leaders):
                self._end()
        return None if self.is_over or self._has_reply else self._request

    def _has_view_changed(self, request: meta.Reshape) -> bool:
        """Whether a shard has a newer version, so that the request is applied or never will be."""
        slots = self._replicator.session.slots
        return any(slots[shard.slot].ver > shard.ver for shard in request.shards)

    def _has_stored_all(self, leader: Leader) -> bool:
        lacks_member = len(leader.view.isr) < 1 + len(leader.replicas)
        if self._is_patient and lacks_member:
            return False
        return leader.is_ready() and leader.commit.is_idle

    def on_reply(self, outcome: meta.Outcome) -> None:
        """End the attempt if the meta service has refused it.

        STALE is no refusal: an earlier copy of the request may have changed the versions.
        """
        self._has_reply = True
        if outcome in {meta.REFUSED, meta.INVALID}:
            self._end()

    def _end(self) -> None:
        if not self.is_over:
            self.is_over = True
            for leader in self._leaders:
                self._replicator.reopen(leader)
