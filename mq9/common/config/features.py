"""The feature level: how brokers of two adjacent releases work in one cluster.

A broker names the level of its release when it registers. The level of the cluster
(`ClusterConfig.feature_level`) is the lowest level of all known brokers: it rises when the last
broker is upgraded, and never falls. From then on, the meta service rejects brokers of a lower
level. So a broker may use a feature as soon as the cluster has reached the feature's level.

Raise FEATURE_LEVEL by one, once before a release, if the release

- stores anything new: a table, a kind of row, a field. The level marks the data, so that earlier
  releases reject it. `make docs` lists the new forms in tests/tidy/stored_forms.txt, and says when
  the level must rise;
- sends a new kind of message to other brokers, or a field that they must not ignore;
- adds a command to the meta service, or changes what a command does.

Add a constant below that says what the previous level would get wrong, and compare the level of the
cluster with it where the feature begins.

**The floor.** Brokers use all features up to FLOOR without a comparison. A cluster can still have a
lower level: after a full stop or a restore, and for as long as it knows a dead broker. So the floor
applies to running processes, and never to the recorded level: see
docs/design/meta-service.md#the-floor. Raise it together with deleting the brokers' comparisons.

The comparisons in the meta service stay, because an old log entry must keep its effect. So do those
of brokers that depend on such a rule.
"""

from typing import Final

FEATURE_LEVEL: Final = 13  # of this release
FLOOR: Final = 12  # the oldest level from which a rolling upgrade can come
FLOOR_RELEASE: Final = "0.11"  # the first release of that level

# --- Rules of the meta service, from the level at which each applies ------------------------------

MOVES_KEEP_COPIES: Final = 2  # CancelMove leaves as many in-sync replicas as a commit needs.
VERIFIED_REPLICAS: Final = 4  # Replicas compare their logs before one of them leads after a crash.
WITHOUT_STORAGE: Final = 5  # A broker can have no disk, and then gets no slots.
SHARDS: Final = 6  # Neighbouring slots share a log.
STORED_VIEWS: Final = 7  # Views have versions, so a restored service can learn that of a broker.
COPY_RATE: Final = 7  # The configuration can limit the speed of copies.
MARKED_DATA: Final = 7  # Meta nodes store the level in rows that all earlier releases reject.
PROMISES: Final = 7  # Brokers renew the leases of each other.
WITHHELD_POSITIONS: Final = 7  # An election waits for a former leader that reports no position.
DROPPED_OFFSETS: Final = 7  # A loss of data deletes the offsets of its shard.
REPLICA_REBUILDS: Final = 9  # The replicas of a lost broker are rebuilt.
HISTORY_CENSUS: Final = 10  # The meta leader can ask for the history of each slot.
FULL_BROKERS: Final = 10  # A running broker can be declared lost.

# --- Features of brokers above the floor ----------------------------------------------------------

# The row of a task's `msg_id` and the record of a task group have a digest of the input. Brokers of
# level 12 would drop it, and never free the id of such an expired group.
INPUT_DIGESTS: Final = 13
# A `check` line can turn off a kind or a guard. Brokers of level 12 would reject the access
# document.
ALLOWED_KINDS: Final = 13
# A mailbox keeps its dead letters in `ADDRESS:mq9-dead`, which is in the slot of ADDRESS. Brokers
# of level 12 would look in another slot.
OWN_DEAD_LETTERS: Final = 13
# A consumer group stores whether it has workers or readers. Brokers of level 12 would drop that,
# and give tasks to any group.
GROUP_ROLES: Final = 13
# A task records a waiver of its clean-up and counts its retries, and a subtask reports its
# clean-up. Brokers of level 12 would drop these fields, and report no end.
SETTLED_CLEANUPS: Final = 13
# A returned message names its group, and a removed letter leaves a row that says who has removed
# it. Brokers of level 12 would give that message to every group.
RETURNED_LETTERS: Final = 13
# Two changes of level 13 need no constant, because brokers of level 12 may ignore them. An event
# says whether its reason is the error of an attempt, and brokers store and exchange the groups of
# each user's latest login.
