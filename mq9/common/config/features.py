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

Add the level to the list below, and compare the level of the cluster with it where the feature
begins.

1. The first release with feature levels. Brokers and meta nodes of release 0.1 have level 0.
2. OWNER_TOKENS: definitions of mailboxes and registrations of agents contain the hash of an owner
     token. Brokers of level 1 ignore it, and would let every client read the mailbox.
   ACCESS_DOCUMENT: the configuration of the cluster contains users and grants, which brokers of
     level 1 ignore.
   ACCOUNTS: brokers count the mailboxes of each user in a table that brokers of level 1 do not
     have.
   TASKS: leases with a fencing token, tasks and sessions have rows in tables that brokers of level
     1 do not have.
   SHARED_IDS: one row contains several idempotency ids, and brokers of level 1 expect one.
   TRANSFERS: a slot stores messages for other slots in a table that brokers of level 1 do not have.
   AUDIT, ARCHIVE, KAFKA_OFFSETS: each has a table that brokers of level 1 do not have.
   MOVES_KEEP_COPIES: CancelMove leaves as many in-sync replicas as a commit needs.
   FORWARDED_RUNS: one row between brokers contains several messages, and brokers of level 1 would
     read at most the first.
3. OWNED_IDS: an idempotency id belongs to a user. Brokers of level 2 would not find it, and store a
     message twice.
   ARCHIVED_MESSAGES: single messages of a mailbox move to the archive. Brokers of level 2 would not
     find them there.
   SLOT_IDS: the idempotency ids of a slot have rows in a table that brokers of level 2 do not have.
   WINDOWS: a FETCH can stay open. Brokers of level 2 would reply once, and reject the
     acknowledgements.
   CONTENT_POLICY: the access document can have `check` and `pattern` lines. Brokers of level 2
     would reject the document.
   CONTEXT: a slot asks another one for earlier messages of a session. Brokers of level 2 do not
     know this request.
   MAILBOX_SEARCH: a list of mailboxes can have a search. Brokers of level 2 would ignore it, and
     send their public mailboxes.
   MONITOR_PAGES: a broker reads the monitoring pages of another one over their link. Brokers of
     level 2 do not know this request.
   FEDERATION: messages for other clusters wait in a table that brokers of level 2 do not have.
   SCHEDULES, TASK_GROUPS, DELAY_IDS, WEBHOOKS: each has a table that brokers of level 2 do not
     have.
   FAIR_KEYS, ATTEMPT_LIMITS: mailboxes and messages have limits that brokers of level 2 would
     ignore.
   LIVE_OUTPUT: the end of a task stores a summary of its parts, which brokers of level 2 cannot
     read.
   JETSTREAM: streams have an index in a table that brokers of level 2 do not have.
   MQTT: brokers of level 2 do not know the sessions of MQTT clients.
   OBJECTS: files of messages and results are in a table that brokers of level 2 do not have.
4. VERIFIED_REPLICAS: replicas compare their logs before one of them leads after a crash. Brokers of
     level 3 do not report theirs.
   ENDED_FORWARDS: a leader replies to every forwarded request. Brokers of level 3 do not, to a
     MSG.DONE without a reply subject.
   SILENT_WORKERS: a leader asks the broker of a worker for a sign of life. Brokers of level 3 do
     not know this row.
   SNAPSHOT_OBJECTS, GROUP_QUESTIONS: tasks have rows that brokers of level 3 would never remove.
   QUARTZ_DAYS: a schedule can have years, and days such as 15W. Brokers of level 3 cannot read its
     expression.
   REPLACED_FILES: the file of a replaced message stays for its running attempt. Brokers of level 3
     would never release it.
5. WITHOUT_STORAGE: a broker can have no disk, and sends its audit events to another one. Older meta
     nodes would give it slots.
   COUNTED_USERS: rows count the schedules, uploads and empty task groups of each user. Brokers of
     level 4 would not update them.
   PURGED_RANGES: the rows of purged messages stay for a while. Brokers of level 4 would read them.
   MQTT_FILTER_COPIES: the queue of a session has retained messages. Brokers of level 4 would send
     them without their flag.
6. AGENT_NAMES, TASK_FLOWS: a broker asks another one what has a name, or for its flows. Brokers of
     level 5 know neither request.
   SHARDS: neighbouring slots share a log, and rows of idempotency ids. Brokers of level 5 expect
     both for each slot. Also, SENDs to several mailboxes share a row between brokers, and a broker
     announces that it returns requests.
   SIGNED_CARDS: the access document can have `trust` and `require` lines. Brokers of level 5 would
     reject the document.
   TENANTS: the same for `tenant` lines, and for grants such as `$js.acme_*`.
   MAILBOX_PATTERNS: a search for mailboxes has the field `pattern`. Brokers of level 5 would list
     private mailboxes instead.
   OPEN_WINDOWS: the window of a client of another broker stays open at the leader. Brokers of level
     5 reply once.
   SUBTASKS: tasks have relatives, several files, forms of questions and a kept input, which brokers
     of level 5 would drop.
   RESTRICTED_FIELDS: an agent has fields for certain users. Brokers of level 5 would register them
     for everybody.
   AMQP: the definition of a mailbox has the arguments of its queue. Brokers of level 5 would drop
     them.
   MAILBOXES_HAVING: a search for mailboxes has the field `having`. Brokers of level 5 would ignore
     it.
7. STEPS: tasks have steps and signals in a table that brokers of level 6 do not have, and waits
     that these would never end.
   STORED_VIEWS: brokers keep their view, and a restored meta service learns it. Meta nodes of level
     6 do not know these commands.
   COPY_RATE: the configuration can limit the speed of copies. Meta nodes of level 6 would drop this
     field.
   RAISED_LEVELS: the level can rise without a registration. Meta nodes of level 6 do not know this
     command.
   HELD_NAMES: the name of a stopped agent has a row. Brokers of level 6 would let other users
     register it.
   CLUSTER_QUOTAS: brokers tell each other how much of each quota they use. Brokers of level 6 do
     not know this notice.
   EXACT_NAMES: a `tenant` line can have `prefix=always`. Brokers of level 6 would reject the
     document.
   TENANT_STATE: a leader finds and removes the rows of a tenant. Brokers of level 6 do not know
     this command.
   LINE_COMMENTS: a line of the access document can end with a comment. Brokers of level 6 would
     reject or misread it.
   AGENT_NAME_AS_ADDRESS: a mailbox can leave its address to an agent as a name. Brokers of level 6
     would divert the mail.
   MARKED_DATA: meta nodes store the level in rows of a version that all earlier releases reject.
   PROMISES: brokers renew the leases of each other. Brokers of level 6 would not reply, so short
     renewals could run out.
   AMQP_ROUTES: bindings between exchanges or with arguments, and long headers. Brokers of level 6
     would misread them.
   WITHHELD_POSITIONS: an election waits for a former leader that reports no position. Meta nodes of
     level 6 would not wait.
   TASK_TOKENS: a mailbox has a key for the tokens of its tasks. Brokers of level 6 know neither the
     row nor the requests.
   DROPPED_OFFSETS: a loss of data deletes the offsets of its shard. Meta nodes of level 6 would
     keep them.
   CONNECTION_MOVES: brokers ask each other to take a connection, and end its waits. Brokers of
     level 6 would not reply.
8. EVICTED_TASKS: a finished task can lose its steps and its result. Brokers of level 7 would repeat
     the steps in a retry.
   RESUMED_TASKS: a task of a task group can end twice, and a subtask has its round. Brokers of
     level 7 would miscount the group.
   JOURNALS: a task has a journal format, a pause and freed steps. Brokers of level 7 would give it
     to any worker.
   CONVERSATIONS: history entries, turn queues, usage claims and packed tasks. Brokers of level 7
     would accept forged entries.
   TENANT_ADDRESSES: the default address of an agent in a tenant has the hash of its short name.
     Level 7 hashes the full one.
   AGENT_INSTANCES: an agent has a row for each of several instances. Brokers of level 7 would leave
     them behind.
   AGENT_LEASES: heartbeats stay in memory, with a row for each agent. Brokers of level 7 would
     expire it, and know no KEEPALIVE.
   OWNER_BATCHES: one request asks for the owners of several addresses. Brokers of level 7 would
     read only the first.
   ROUTING: pins and tasks record the agent for a capability. Brokers of level 7 know neither the
     rows nor the requests.
   OUTPUT_LABELS: live output has types and sources. Brokers of level 7 would lose them in the
     middle of a stream.
   TASK_LABELS: tasks have an index, hold places of keys, and pass their deletion on. Brokers of
     level 7 would leave rows behind.
9. JUDGE: a routing decision records what the judge said. Brokers of level 8 would drop this, and
     send no cards for the judge's short list.
   REPAIRS: a journal has an operator's decisions about a pause, and a retry can replace the input.
     Brokers of level 8 would ignore both, and would drop a task's count of replay warnings.
   REPLICA_REBUILDS: the replicas of a lost broker are rebuilt. Meta nodes of level 8 know neither
     the setting nor the command, and brokers of level 8 do not report their disk space.
   REROUTING: routed work keeps its request, so that it can be routed again, and an operator can
     exclude an agent. Brokers of level 8 would drop the request, and route to the excluded agent.
     Also, leaders learn of the closed connection of a lease, and a removed mailbox leaves a row.
   UTF8_CONTEXTS: a context is UTF-8. A broker of level 8 that removes an excerpt for its content
     policy would escape the others, and exceed the budget.
   AGENT_WATCHES: leaders announce changed agents, and read them for other brokers. Brokers of level
     8 do neither.
   TOPICS: the access document can have `example` lines, and the kinds `phone` and `ssn`. Brokers of
     level 8 would reject the document.
   MEMBER_COMMANDS: meta nodes store and send a roster. Those of level 8 would drop it, and return
     to their --members.
10. SUCCESSORS: a routed task records how its agent matches, an exclusion can name a successor, and
      an expired agent leaves its card. Brokers of level 9 would give work to that card.
    LEASE_HOLDERS: the rows of a lease name its connection, for which the next leader asks. Brokers
      of level 9 would drop the name, and do not know the request.
    IMPORTED_CARDS: a search for routing omits unserved cards. Brokers of level 9 would offer them.
    INHERITED_PRIORITY: a task passes its priority on. Brokers of level 9 would ignore the option.
    SEALED_COPIES: a question has a copy for the caller of its tree, and a worker can replace sealed
      conversation entries. Brokers of level 9 would drop the copy, and keep the replaced entries.
    GUARDS: a `check` line can name a guard. Brokers of level 9 would reject the document.
    FIXED_TAGS: a group can have a filter. Brokers of level 9 would drop it from the group's row.
    SHARED_AUDIT: brokers report the sizes of their audit logs, and an audit event names its task.
    SLOW_LINKS: critical messages for a peer have their own queue, and brokers have requests about
      queues. Brokers of level 9 would not keep the order between two queues.
    REMOTE_TASKS: a subtask can be in another cluster, with a proxy here and queues in the outbox.
      Brokers of level 9 would drop its input, and send those queues as ordinary messages.
    REMOVAL_NOTICES: meta nodes greet removed nodes. One of level 9 would take that for a peer.
    HISTORY_CENSUS: the meta leader can ask for the history of each slot, and waits for the reply.
    FULL_BROKERS: a running broker can be declared lost, which meta nodes of level 9 would refuse.
11. KEPT_ERRORS: the state of a task refers to the notice of an error that never runs again. Brokers
      of level 10 would drop these fields.
    REMOTE_STATES: the report for a peer has its time, a proxy records that its input has left, and
      a probe can ask for a report. Brokers of level 10 would drop these fields.
    DELIVERY_PAUSES: the definition of a mailbox has its pause. Brokers of level 10 would deliver.
    SCHEDULE_OVERLAP: a schedule has its latest task, and can skip runs while that is open. Brokers
      of level 10 would drop these fields.
    DEBOUNCE: a row names the delayed message of a debounce key. Brokers of level 10 would never
      delete it.
    RECORDED_REPLIES: a slot stores the reply to a change with a request id. Brokers of level 10
      would run a repeated change again, and never delete the row.
    KAFKA_MEMBERS: a hand-over stores the members of Kafka groups, in rows that brokers of level 10
      would never delete.
    PATTERN_PAGES: a search by pattern has further pages. Level 10 would repeat the first.
    MEMORY_SIZES: a replicated stream with `storage: memory` counts its bytes like one in memory.
      Brokers of level 10 would subtract more for a message than was added.
    DECLARATIONS: registrations and routed tasks record a temporary agent, and a broker checks the
      rights for an exclusion at another one. Brokers of level 10 know neither.
    QUESTION_SCHEMAS: a question stores the JSON Schema of its answer, which brokers of level 10
      would drop.
12. ANSWER_RECORDS: a task records who has answered, and a question names who may. Open questions
      have an index, which searches and webhooks use. Brokers of level 11 would drop all this, and
      accept the answer of anybody.
    QUOTED_GROUPS: the access document can name a group in quotes. Brokers of level 11 would reject
      the document, or take the quotes for a part of the name.
    KAFKA_GROUP_NAMES: a Kafka offset has the name of its group. Brokers of level 11 would drop it.
13. An event says whether its reason is the error of an attempt. Brokers of level 12 ignore that.
    INPUT_DIGESTS: the row of a task's `msg_id` and the record of a task group have a digest of the
      input. Brokers of level 12 would drop it, and never free the id of such an expired group.
    ALLOWED_KINDS: a `check` line can turn off a kind or a guard. Brokers of level 12 would reject
      the access document.
    OWN_DEAD_LETTERS: a mailbox keeps its dead letters in `ADDRESS:mq9-dead`, which is in the slot
      of ADDRESS. Brokers of level 12 would look in another slot.
    Brokers store and exchange the groups of each user's latest login. Those of level 12 ignore
      the rows and the notices, so this needs no constant.
    GROUP_ROLES: a consumer group stores whether it has workers or readers. Brokers of level 12
      would drop that, and give tasks to any group.
    SETTLED_CLEANUPS: a task records a waiver of its clean-up and counts its retries, and a subtask
      reports its clean-up. Brokers of level 12 would drop these fields, and report no end.
    RETURNED_LETTERS: a returned message names its group, and a removed letter leaves a row that
      says who has removed it. Brokers of level 12 would give that message to every group.
"""

from typing import Final

FEATURE_LEVEL: Final = 13  # of this release
FLOOR: Final = 12  # the oldest level from which a rolling upgrade can come
FLOOR_RELEASE: Final = "0.11"  # the first release of that level
OWNER_TOKENS: Final = 2
ACCESS_DOCUMENT: Final = 2
ACCOUNTS: Final = 2
TASKS: Final = 2
SHARED_IDS: Final = 2
TRANSFERS: Final = 2
AUDIT: Final = 2
ARCHIVE: Final = 2
KAFKA_OFFSETS: Final = 2
MOVES_KEEP_COPIES: Final = 2
FORWARDED_RUNS: Final = 2
OWNED_IDS: Final = 3
SLOT_IDS: Final = 3
ARCHIVED_MESSAGES: Final = 3
WINDOWS: Final = 3
CONTENT_POLICY: Final = 3
CONTEXT: Final = 3
MAILBOX_SEARCH: Final = 3
MONITOR_PAGES: Final = 3
FEDERATION: Final = 3
SCHEDULES: Final = 3
TASK_GROUPS: Final = 3
DELAY_IDS: Final = 3
WEBHOOKS: Final = 3
FAIR_KEYS: Final = 3
ATTEMPT_LIMITS: Final = 3
LIVE_OUTPUT: Final = 3
JETSTREAM: Final = 3
OBJECTS: Final = 3
MQTT: Final = 3
VERIFIED_REPLICAS: Final = 4
ENDED_FORWARDS: Final = 4
SILENT_WORKERS: Final = 4
SNAPSHOT_OBJECTS: Final = 4
GROUP_QUESTIONS: Final = 4
QUARTZ_DAYS: Final = 4
REPLACED_FILES: Final = 4
WITHOUT_STORAGE: Final = 5
COUNTED_USERS: Final = 5
PURGED_RANGES: Final = 5
MQTT_FILTER_COPIES: Final = 5
AGENT_NAMES: Final = 6
TASK_FLOWS: Final = 6
SHARDS: Final = 6
STORED_VIEWS: Final = 7
COPY_RATE: Final = 7
RAISED_LEVELS: Final = 7
CLUSTER_QUOTAS: Final = 7
EXACT_NAMES: Final = 7
TENANT_STATE: Final = 7
LINE_COMMENTS: Final = 7
MARKED_DATA: Final = 7
PROMISES: Final = 7
WITHHELD_POSITIONS: Final = 7
AGENT_NAME_AS_ADDRESS: Final = 7
HELD_NAMES: Final = 7
RESTRICTED_FIELDS: Final = 6
TENANTS: Final = 6
MAILBOX_PATTERNS: Final = 6
MAILBOXES_HAVING: Final = 6
SIGNED_CARDS: Final = 6
OPEN_WINDOWS: Final = 6
SUBTASKS: Final = 6
AMQP: Final = 6
AMQP_ROUTES: Final = 7
STEPS: Final = 7
TASK_TOKENS: Final = 7
DROPPED_OFFSETS: Final = 7
CONNECTION_MOVES: Final = 7
EVICTED_TASKS: Final = 8
RESUMED_TASKS: Final = 8
JOURNALS: Final = 8
CONVERSATIONS: Final = 8
TENANT_ADDRESSES: Final = 8
AGENT_INSTANCES: Final = 8
AGENT_LEASES: Final = 8
OWNER_BATCHES: Final = 8
ROUTING: Final = 8
OUTPUT_LABELS: Final = 8
TASK_LABELS: Final = 8
JUDGE: Final = 9
REPAIRS: Final = 9
REROUTING: Final = 9
UTF8_CONTEXTS: Final = 9
REPLICA_REBUILDS: Final = 9
AGENT_WATCHES: Final = 9
TOPICS: Final = 9
MEMBER_COMMANDS: Final = 9
SUCCESSORS: Final = 10
LEASE_HOLDERS: Final = 10
IMPORTED_CARDS: Final = 10
INHERITED_PRIORITY: Final = 10
SEALED_COPIES: Final = 10
GUARDS: Final = 10
FIXED_TAGS: Final = 10
SHARED_AUDIT: Final = 10
SLOW_LINKS: Final = 10
REMOTE_TASKS: Final = 10
REMOVAL_NOTICES: Final = 10
HISTORY_CENSUS: Final = 10
FULL_BROKERS: Final = 10
KEPT_ERRORS: Final = 11
QUESTION_SCHEMAS: Final = 11
REMOTE_STATES: Final = 11
DELIVERY_PAUSES: Final = 11
SCHEDULE_OVERLAP: Final = 11
DEBOUNCE: Final = 11
RECORDED_REPLIES: Final = 11
KAFKA_MEMBERS: Final = 11
PATTERN_PAGES: Final = 11
MEMORY_SIZES: Final = 11
DECLARATIONS: Final = 11
ANSWER_RECORDS: Final = 12
QUOTED_GROUPS: Final = 12
KAFKA_GROUP_NAMES: Final = 12
INPUT_DIGESTS: Final = 13
ALLOWED_KINDS: Final = 13
OWN_DEAD_LETTERS: Final = 13
GROUP_ROLES: Final = 13
SETTLED_CLEANUPS: Final = 13
RETURNED_LETTERS: Final = 13
