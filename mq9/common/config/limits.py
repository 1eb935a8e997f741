"""All limits of mq9.

Each limit is one constant: the name contains the unit, and the comment gives the reason.

Some limits are defaults of settings that an operator may change; see `Settings` in settings.py.

A comment that begins with `#:` marks a limit that users can meet. `make docs` lists these in
docs/reference/limits.md.

Tests shrink each `internal_bound`; see bounds.py.
"""

from typing import Final

from mq9.common.config.bounds import internal_bound

# --- Client connections ---------------------------------------------------------------------------
#: same as nats-server; a longer line is an attack or a bug
CONTROL_LINE_BYTES_MAX: Final = 4096
# the longest access token, and 4 KiB for the other options
CONNECT_BYTES_MAX: Final = 28 * 1024
#: of a command, whose headers the broker parses; core messages may have more
HEADERS_BYTES_MAX: Final = 16 * 1024
#: the default of nats-server; INFO announces it to clients
PAYLOAD_BYTES_MAX: Final = 1024 * 1024
#: the highest value of the setting; one read buffer holds a whole message
PAYLOAD_BYTES_HARD_MAX: Final = 8 * 1024 * 1024
#: same as the authentication timeout of nats-server
PREAUTH_TIMEOUT_S: Final = 2.0
# same as nats-server; a handshake takes two round trips
TLS_HANDSHAKE_TIMEOUT_S: Final = 2.0
# before a certificate ends, the log warns each day: the usual tools renew it earlier
CERTIFICATE_WARNING_DAYS: Final = 14
# connections without a valid CONNECT; for a further one, the broker closes the oldest
PREAUTH_CONNECTIONS_MAX: Final = 4096
# the same for one IPv4 address or one /64 network of IPv6
PREAUTH_CONNECTIONS_PER_NETWORK_MAX: Final = 1024
# between two errors for different wrong credentials of a network: 1,800 in an hour
AUTH_ERROR_INTERVAL_S: Final = 2.0
# networks whose latest error the broker remembers
AUTH_ERROR_NETWORKS_MAX: Final = 4096
#: clients need only a few, because one inbox subscription serves all requests
SUBSCRIPTIONS_PER_CONNECTION_MAX: Final = 1000
# memory of a subscription, about; all of them together may use BUFFER_MEMORY_SHARE
SUBSCRIPTION_BYTES: Final = 1024
# of all subscriptions of a connection: each token can be a node of the subscription tree
SUBSCRIPTION_TOKENS_MAX: Final = 32_000
# the broker stops reading from a client that has this many bytes of unsent replies
READ_PAUSE_PENDING_BYTES: Final = 1024 * 1024
# the input of a connection is processed this long, then it yields to the others; a switch takes
# 0.05 ms, and a commit
SLICE_S: Final = 0.004
# the same for all connections of a user together, while other users are connected
ACCOUNT_SLICE_S: Final = 0.004
# of messages whose many subscribers get them in slices; more get no pause
FANOUT_WAITING_BYTES_MAX: Final = 64 * 1024 * 1024
#: same as nats-server; with more unsent bytes, a client is a slow consumer
PENDING_BYTES_MAX: Final = 64 * 1024 * 1024
# a client that reconnects sends its whole buffer in one frame
WEBSOCKET_FRAME_BYTES_MAX: Final = 64 * 1024 * 1024
# of the memory: unsent bytes and incomplete input of all connections together
BUFFER_MEMORY_SHARE: Final = 0.25
#: the broker closes a connection whose client receives no bytes for this long
WRITE_DEADLINE_S: Final = 10.0
#: same as nats-server
PING_INTERVAL_S: Final = 120.0
#: same as nats-server; a silent client is disconnected after about five minutes
PINGS_OUT_MAX: Final = 2
#: or fewer, if there are fewer file descriptors or less memory; the log has the value
CONNECTIONS_MAX: Final = 524_288
# more only if all of them, when idle, need at most BUFFER_MEMORY_SHARE
CONNECTIONS_ANY_MEMORY: Final = 65_536
# memory of an idle connection, about
CONNECTION_BYTES: Final = 4096
# the same with TLS
TLS_CONNECTION_BYTES: Final = 50 * 1024
# the socket stays open after -ERR: if the client is still sending, an immediate close discards the
# text
LINGER_S: Final = 1.0
# file descriptors for the store, the monitor, logs and Python itself
DESCRIPTORS_RESERVED: Final = 128
# connections that wait until the broker accepts them; Linux permits no more by default
ACCEPT_BACKLOG: Final = 4096
# one for each connection; the broker empties a full cache
ROUTE_CACHE_ENTRIES_MAX: Final = internal_bound("route_cache_entries", 65_536)
# the broker does not cache longer subjects, so that they cannot fill the memory
ROUTE_CACHE_KEY_BYTES_MAX: Final = 128
# enough for metric scrapers and a few people; clients need the file descriptors
MONITOR_CONNECTIONS_MAX: Final = 64
# from the connect, or from the previous request, to the end of the next request
MONITOR_REQUEST_S: Final = 10.0
#: rows of one page; same as nats-server
MONITOR_PAGE_MAX: Final = 1024
# between two samples for the charts of the console, which asks as often
MONITOR_SAMPLE_S: Final = 5.0
# for a monitoring page of another broker; less than MONITOR_SAMPLE_S
MONITOR_PEER_WAIT_S: Final = 2.0
# listed on one /connz page: up to 10 MB; 1,024 connections may have a million
MONITOR_SUBSCRIPTIONS_MAX: Final = 10_000
#: time for clients to move to other brokers after INFO with ldm:true
LAME_DUCK_GRACE_S: Final = 10.0
#: the broker closes the remaining connections one by one over this time
LAME_DUCK_CLOSE_S: Final = 30.0

# --- Access ---------------------------------------------------------------------------------------
#: half a command of the meta service
ACCESS_DOCUMENT_BYTES_MAX: Final = 256 * 1024
#: of a file that is read whole, such as settings or cards, and of one line of standard input
TEXT_FILE_BYTES_MAX: Final = 64 * 1024 * 1024
#: of a payload on standard input, or of the inputs of a task group, that a command holds in memory
INPUT_BYTES_MAX: Final = 1024 * 1024 * 1024
#: of a file with a token, a password or NATS credentials: the longest CONNECT fits in any encoding
SECRET_FILE_BYTES_MAX: Final = 64 * 1024
# an unused link to the console expires; that of a start in the morning lasts for the day
LOGIN_CODE_S: Final = 12 * 3600
#: credentials of users; the broker reads all of them in 0.2 s
IDENTITIES_MAX: Final = 10_000
# one credential with the groups of its user
IDENTITY_CHARS_MAX: Final = 4096
#: name of a user or a group; the log and each forwarded request contain the name of the user
PRINCIPAL_CHARS_MAX: Final = 256
#: far above the passwords of people and programs
PASSWORD_CHARS_MAX: Final = 1024
# memory of Argon2id for each password: the minimum of OWASP, because clients wait for it
PASSWORD_HASH_KIB: Final = 19 * 1024
# passes over this memory: the minimum of OWASP, about 40 ms on one processor
PASSWORD_HASH_PASSES: Final = 2
# passwords verified at the same time: 38 MiB, and a processor each
PASSWORD_CHECKS_MAX: Final = 2
# each of these connections waits for one
PASSWORD_CHECKS_WAITING_MAX: Final = PREAUTH_CONNECTIONS_MAX
#: Entra ID issues up to 200 groups: 12 kB with their ids, and 24 kB with names of 80 characters
ACCESS_TOKEN_CHARS_MAX: Final = 24 * 1024
# verified tokens, of 0.5 kB and 0.1 kB for each group; a reconnecting client sends the same one
ACCESS_TOKENS_REMEMBERED_MAX: Final = 16_384
#: difference between the clocks of the issuer and of the broker
ACCESS_TOKEN_SKEW_S: Final = 30.0
# After its token has expired, a connection stays open this long for the replies and deliveries
# whose commit has begun. It is the time of several commits, and delays the client's next login.
EXPIRY_REPLIES_S: Final = 0.1
# the key set of an issuer; the sets of large providers have 20 kB
ISSUER_KEYS_BYTES_MAX: Final = 256 * 1024
# time for one download of the key set
ISSUER_KEYS_TIMEOUT_S: Final = 5.0
# time between two downloads; a key that the issuer withdraws stays valid this long
ISSUER_KEYS_REFRESH_S: Final = 300.0
# the same after a failure, or for one unknown key, so that clients cannot cause many requests
ISSUER_KEYS_RETRY_S: Final = 10.0
# different unknown keys that cause a download in that time: a stray token blocks no rotation
ISSUER_KEYS_UNKNOWN_MAX: Final = 3
# how often a broker looks whether the mailbox of a stopped agent still exists
HELD_NAME_CHECK_S: Final = 3600
# each may need a request to another broker
HELD_NAMES_CHECKED_PER_TICK: Final = 16
#: `trust` and `require` lines; each registration is compared with all of them
SIGNER_LINES_MAX: Final = 256
# between two downloads of the keys of signers; a card with an unknown key waits for one
SIGNER_KEYS_PAUSE_S: Final = 1.0
#: a card with an unknown key waits this long for key servers; clients wait 5 s for a reply
SIGNER_KEYS_WAIT_S: Final = 3.0
# registered cards that a broker verifies again after it has got a new key
CARDS_VERIFIED_PER_TICK: Final = 8
# registrations that wait for this; `mq9 agent load` sends 64 at the same time
SIGNER_KEYS_WAITING_MAX: Final = 100
#: a larger card is not verified, because each attempt reads all of it
SIGNED_CARD_BYTES_MAX: Final = 64 * 1024
#: the same for its commas and brackets: about 150 skills
SIGNED_CARD_VALUES_MAX: Final = 2500
#: of one card: an old and a new key of four signers, each for two forms of the card
CARD_SIGNATURES_MAX: Final = 16
#: attempts for one card, first with the keys that its `kid` names; each takes about 0.1 ms
CARD_VERIFICATIONS_MAX: Final = 64
#: parts of a card that the model reads, each like one message. A longer card is `unchecked`
CARD_TEXTS_SCORED_MAX: Final = 8
#: same as for credentials; the broker reads all of them in 0.1 s
GRANTS_MAX: Final = 10_000
#: the longest subject, the longest name, and all conditions
GRANT_CHARS_MAX: Final = 2048
# a broker tells the others at once when an account has used this part of its remaining quota
QUOTA_REPORT_PARTS: Final = 16
# things of a tenant that one request removes, so that its reply comes in time
TENANT_REMOVALS_MAX: Final = internal_bound("reply.tenant_removals", 256)

# --- Content policy -------------------------------------------------------------------------------
#: lines with different kinds have an expression each, with up to 8 MiB of memory
CHECK_LINES_MAX: Final = 200
#: all patterns of a line are one expression
PATTERNS_MAX: Final = 50
#: enough for an id or a list of words
PATTERN_CHARS_MAX: Final = 200
# of a compiled pattern; in the worst case, each byte of a message needs all of them
PATTERN_INSTRUCTIONS_MAX: Final = 2000
#: of a payload or a file. A larger one has the finding `partial`. With `card`, `iban` and `secret`,
#: this much takes 3 ms of CPU time as plain text, 25 ms as JSON with escapes, 40 ms as base64, and
#: 100 ms as a photo. A child process does this work; only the same user's requests for the mailbox
#: wait for it
POLICY_SEARCH_BYTES_MAX: Final = PAYLOAD_BYTES_MAX
#: of one form of a kind in a message, because each needs a checksum; more count as a finding
POLICY_CANDIDATES_MAX: Final = 500
#: `example` lines; the model reads them in about 10 s, and fitting takes cubic time
EXAMPLES_MAX: Final = 2000
#: of an example, and of a sentence of a message; the model reads about 450 characters of English
SENTENCE_CHARS_MAX: Final = 300
#: different sentences of a message that are compared with topics, in about 2 s; more are `partial`
TOPIC_SENTENCES_MAX: Final = 500
#: of live output that wait because a `pattern` may begin there; more would make the text lag
PATTERN_HELD_CHARS_MAX: Final = 64
#: parts of live output that wait for the content policy; a sentence has fewer tokens
OUTPUT_HELD_PARTS_MAX: Final = 256
#: of a message that the model reads, in about 70 ms; more are `partial`
INJECTION_CHARS_MAX: Final = 2000
# messages that wait for the model: 7 s of long texts. More are `unchecked`
INJECTION_WAITING_MAX: Final = 100
#: of messages that wait for the model; a small one counts as 8 KiB. More are `unchecked`
MODEL_QUEUE_BYTES_MAX: Final = 25 * 1024 * 1024
#: of a message that its guard gets; with all escapes, they fit into one payload. More are `partial`
GUARD_CHARS_MAX: Final = 128 * 1024
#: of messages that wait for guards; a small one counts as 8 KiB. Further senders must retry
GUARD_QUEUE_BYTES_MAX: Final = 32 * 1024 * 1024
#: in one request of `mq9 agent guard` by default; English text then fits into 4,096 tokens
GUARD_PIECE_CHARS: Final = 6000
#: of one message that the model reads concurrently, so that a long text leaves places for others
GUARD_PIECES_AT_ONCE: Final = 4
#: `mq9 agent guard` keeps a finished task only this long, because it has a copy of the message
GUARD_TASK_KEEP_S: Final = 600

# --- Requests -------------------------------------------------------------------------------------
#: a larger request body is a mistake; the maximum payload applies as well
JSON_BODY_BYTES_MAX: Final = 1024 * 1024
#: AgentCards have about 6 levels
JSON_DEPTH_MAX: Final = 64
#: ten times the default; a reply is one frame and has a limit in bytes too
FETCH_MESSAGES_MAX: Final = 1000
# same as the published protocol
FETCH_MESSAGES_DEFAULT: Final = 100
#: stored payload in one reply
FETCH_BYTES_MAX: Final = internal_bound("reply.fetch_bytes", 4 * 1024 * 1024, least=1024)
# same as the published protocol
FETCH_WAIT_MS_DEFAULT: Final = 500
#: a client that wants to wait longer sends a new request
FETCH_WAIT_MS_MAX: Final = 60_000
# waits from 1 s end this much earlier, because the SDKs stop waiting after the same time
FETCH_EARLY_REPLY_MS: Final = 100
# same as FETCH
QUERY_MESSAGES_DEFAULT: Final = 100
#: same as FETCH
QUERY_MESSAGES_MAX: Final = 1000
#: mailboxes of one pattern; a client has a waiting request for each
PATTERN_MAILBOXES_MAX: Final = 256
#: mailboxes of one broker that begin as a pattern does; each MAILBOX.MATCH reads them
PATTERN_SCAN_MAX: Final = 4096
# until a consumer looks for new mailboxes of its pattern; as long as a FETCH waits by default
PATTERN_AGAIN_MS: Final = 500
#: records that one QUERY examines; then it replies with the matches found so far
QUERY_SCAN_MAX: Final = internal_bound("reply.query_scan", 100_000, least=4)
#: a new message can wake all waiting requests; more readers can share a group
WAITERS_PER_MAILBOX_MAX: Final = 1000
#: so that one client cannot use all of the next limit
WAITERS_PER_CONNECTION_MAX: Final = 1000
#: waiting FETCH requests of all mailboxes, about 1 kB each: 100 MB
WAITERS_MAX: Final = 100_000
# mailboxes that a partition loads in one round only to open their windows: about 10 ms of work
POSTPONED_WINDOWS_PER_ROUND: Final = 50
# the time of such a round; a busy broker takes longer, and serves other requests in between
POSTPONED_WINDOWS_ROUND_S: Final = 0.02
# a larger request is not postponed, so that WAITERS_MAX of them need little memory
POSTPONED_WINDOW_BYTES_MAX: Final = 2048
#: requests that wait for tasks, about 2 kB each: three for each of 60,000 callers of one user
TASK_WAITERS_MAX: Final = 200_000
# replies to such requests before the other clients run: 3 to 5 ms
TASK_REPLIES_PER_SLICE: Final = internal_bound("task_replies_per_slice", 200)
# the same for idle MQTT clients, each with a queue and a mailbox; others ask once a second
FEEDS_MAX: Final = 1_000_000
# MQTT clients that wait for one mailbox; each new message is compared with all
FEEDS_PER_MAILBOX_MAX: Final = 10_000
#: subscriptions below $mq9/; the broker asks each busy one for more urgent messages
MQTT_MAILBOXES_PER_CLIENT_MAX: Final = 16
# stored messages on their way to a reader of mailboxes without Receive Maximum: urgent ones
# overtake
MQTT_WINDOW: Final = 16
# the same for other clients; Telegraf confirms 1,000 messages together
MQTT_QUEUE_WINDOW: Final = 1024
# a message with QoS 0 waits this long for an earlier one that does not reach the queue
MQTT_ORDER_WAIT_S: Final = 2.0
# rows that all scans together read at most, before they yield to other clients
SCAN_ROWS: Final = internal_bound("scan_rows", 1000, least=2)
# and how long they may take; timers and other background work get the same time
SCANS_S: Final = 0.001
# a longer row counts as several, because its checksum takes longer
SCAN_ROW_BYTES: Final = 4096
#: unfinished QUERY, LS and filtered FETCH requests of one connection, about 1 kB each
SCANS_PER_CONNECTION_MAX: Final = 1000
# the same of all connections: 100 MB
SCANS_MAX: Final = 100_000
# pushed to one subscriber before the next subscriber is served
PUSH_WINDOW_MESSAGES: Final = internal_bound("push_window_messages", 128)
# time until the broker claims messages for a group again after a disk error
PUSH_RETRY_S: Final = 1.0
# about as much as a healthy socket accepts at once
PUSH_WINDOW_BYTES: Final = 128 * 1024
# in one MAILBOX.LIST reply of the v1 dialect, about 1 MB; the reply says if there are more
LISTED_MESSAGES_MAX: Final = 10_000
# public mailboxes that one broker remembers for all PUBLIC.LIST subscribers: 40 MB
PUBLIC_ANNOUNCED_MAX: Final = 200_000
#: waiting AGENT.WATCH and MAILBOX.WATCH requests on one broker; a change can wake them all
WATCHERS_MAX: Final = 10_000
#: agents or mailboxes in one reply to a watch; a leader reads them in about 5 ms
WATCH_PAGE_ITEMS: Final = internal_bound("reply.watch_page_items", 128)
# a reply ends with the agent that reaches this size
WATCH_PAGE_BYTES: Final = internal_bound("reply.watch_page_bytes", 1024 * 1024, least=64)
#: changes that a broker keeps for watches, 10 MB; a watch that is further behind gets a snapshot
WATCH_CHANGES_MAX: Final = 50_000
#: agents on one page
DISCOVER_LIMIT_MAX: Final = 1000
# more than most people read
DISCOVER_LIMIT_DEFAULT: Final = 20
#: pages start before this position: each costs as much as all before it; as in Elasticsearch
DISCOVER_DEPTH_MAX: Final = 10_000
# in a cluster: the reply omits the agents of brokers that do not rank within this time
DISCOVER_GATHER_S: Final = 3.0
# in a cluster: the same for loading the bodies of the ranked agents
DISCOVER_SHOW_S: Final = 1.0

# --- Mailboxes ------------------------------------------------------------------------------------
#: same as the published protocol
ADDRESS_BYTES_MAX: Final = 128
#: space for names that consist of several ids
ADDRESS_BYTES_MAX_EXTENDED: Final = 256
# 36**26 > 2**134, for the public part of a private address, and for its owner token
GENERATED_ADDRESS_CHARS: Final = 26
#: 128 random bits in base64, for tokens that clients choose
OWNER_TOKEN_CHARS_MIN: Final = 22
#: 256 bits in hexadecimal
OWNER_TOKEN_CHARS_MAX: Final = 64
#: the broker keeps descriptions in memory
DESC_BYTES_MAX: Final = 4096
#: stops a client that creates mailboxes in a loop; a definition takes about 200 B on disk
MAILBOXES_MAX: Final = 1_000_000
#: a mailbox is a queue, not an archive
MAILBOX_MESSAGES_MAX: Final = 1_000_000
#: one mailbox must not fill the disk
MAILBOX_BYTES_MAX: Final = 1024 * 1024 * 1024
#: of a mailbox or a quota: above it, completed tasks lose their steps and live output
TRIM_FRACTION: Final = 0.8125
#: above it, tasks with a delivered result are evicted; the rest is for a burst of new work
EVICT_FRACTION: Final = 0.875
#: the newest results are not evicted so long after their end or first read: a download takes time
RESULT_GRACE_S: Final = 60
#: accepted tasks together may exceed the limit of a mailbox or a quota by this part
OVERDRAFT_FRACTION: Final = 0.25
#: but at least by the largest value of a step
OVERDRAFT_BYTES_MIN: Final = 64 * 1024 * 1024
#: of one file that a message or a result refers to; the size of the mailbox limits it too
OBJECT_BYTES_MAX: Final = 4 * 1024**3
# with the tag of a sealed part; in Base64, it fits into a reply of 1 MiB
OBJECT_PART_BYTES_MAX: Final = 512 * 1024 + 16
# of one object: 4 GiB in parts of 4 KiB
OBJECT_PARTS_MAX: Final = 1 << 20
#: an object without a message or a task is removed so long after its last part
OBJECT_UNUSED_S: Final = 3600
#: for one user or network, of what the others leave: places, disk, memory
ACCOUNT_SHARE: Final = 0.9
#: all groups of an active mailbox are in memory
GROUPS_PER_MAILBOX_MAX: Final = 1000
#: the name is part of a key, and LMDB accepts keys up to 511 bytes
GROUP_NAME_BYTES_MAX: Final = 256
# a group that only waits for messages writes this rarely that it is in use
GROUP_USE_STEP_S: Final = 3600
# the broker stops counting the lag of a group here; a higher number has no further use
GROUP_LAG_COUNT_MAX: Final = internal_bound("reply.group_lag_count", 10_000, least=4)
#: leased messages without an ACK; FETCH returns no more until the group acknowledges some
UNACKED_PER_GROUP_MAX: Final = internal_bound("reply.unacked_per_group", 100_000, least=8)
#: a key is an identifier, and the broker stores it with every message
KEY_BYTES_MAX: Final = 256
#: a filter compares every tag of every message
TAGS_MAX: Final = 64
#: a tag is an identifier, like a key
TAG_BYTES_MAX: Final = 256
#: space for several UUIDs; the broker stores only a digest
MSG_ID_HEADER_BYTES_MAX: Final = 256
#: same as JetStream
ACK_WAIT_MS_DEFAULT: Final = 30_000
#: with a shorter time, one slow round trip causes a second delivery
ACK_WAIT_MS_MIN: Final = 100
#: one day; longer work should report its progress instead of holding a lease
ACK_WAIT_MS_MAX: Final = 24 * 3600 * 1000
# a worker with a new connection renews its leases in this time: clients do it within 0.5 s
RENEWED_S: Final = 3.0
# a lease with a fencing token continues this long without a connection: a reconnect takes up to 2 s
RECONNECT_S: Final = 10.0
#: failed attempts that the broker stores with a message, each with a reason
ATTEMPTS_KEPT: Final = 16
#: a text for people; a traceback has its own field
REASON_BYTES_MAX: Final = 1024
#: pauses between the deliveries of a message; later deliveries use the last one
RETRY_DELAYS_MAX: Final = 32
#: attempts to process a message; a higher limit is the same as none
MAX_DELIVER_MAX: Final = 1_000_000
#: a fair key names a customer or a conversation, and is part of a key on disk
FAIR_KEY_BYTES_MAX: Final = 128
#: fair keys of one priority in a group's rotation: 3 MB; further keys wait for a free place
FAIR_KEYS_MAX: Final = 10_000
# ranges that a group has acknowledged between waiting messages; then it reads the oldest first
FAIR_GAPS_MAX: Final = 100_000
# a delivery may be so much earlier than a rate limit says, because timers and commits are late
RATE_TOLERANCE_S: Final = 0.05
#: messages per second: about one in three hours; slower work is a schedule
RATE_LIMIT_MIN: Final = 0.0001
#: messages per second: more than a broker delivers
RATE_LIMIT_MAX: Final = 1_000_000
# as many messages as a mailbox has
OVERTAKE_LIMIT_MAX: Final = 1_000_000
#: a tenth of the messages of a mailbox
TASK_GROUP_TASKS_MAX: Final = 100_000
# ended tasks in one reply of TASKGROUP.GET: about 70 KB
TASK_GROUP_PAGE_MAX: Final = 1000
#: messages that one ACK or TASK.UPDATE sends
SENDS_MAX: Final = 100
# of up to 128 tasks that one TASK.LIST examines: 100,000, as for a QUERY
TASK_LIST_CHUNKS: Final = internal_bound("reply.task_list_chunks", 782)
# the same for TASK.COUNT and TASK.BULK, which must reply in time also on a busy broker
TASK_SEARCH_CHUNKS: Final = internal_bound("reply.task_search_chunks", 64)
#: of the input of a task in a list: one line
INPUT_PREVIEW_CHARS: Final = 120
#: the largest groups of failed tasks that TASK.COUNT reports
ERROR_GROUPS_MAX: Final = 50
# that one TASK.BULK changes
BULK_BATCH_TASKS: Final = internal_bound("reply.bulk_batch_tasks", 200)
# that the cursor of an ordered TASK.BULK carries, in about 110 KiB
BULK_QUEUE_TASKS: Final = internal_bound("reply.bulk_queue_tasks", 2000, least=2)
#: tasks for which a bulk operation says why it has failed; it counts the others
BULK_FAILURES_SHOWN: Final = 20
#: names that a task shows as its running steps
RUNNING_STEPS_MAX: Final = 16
# whose tasks one TASK.FIND reads; each can need a request to another broker
TASK_FIND_MAILBOXES: Final = 20
# pairs of a sender and a mailbox in TASK.FLOWS; more than a person can read, and below 2 MB
FLOWS_MAX: Final = 500
# TASK.FLOWS counts the tasks of this time, as the first chart of the console
FLOWS_SPAN_S: Final = 3600
#: the broker keeps the latest events of a task; progress every minute fills them in 16 hours
TASK_EVENTS_MAX: Final = 1000
#: an event is a progress report or a question; a result can be larger
TASK_EVENT_BYTES_MAX: Final = 64 * 1024
# as an object: the input and about 50 answers of the largest usual size
TASK_SNAPSHOT_BYTES_MAX: Final = 64 * 1024 * 1024
#: messages of a task that wait for a worker; the record of the task contains their ids
TASK_MESSAGES_MAX: Final = 100
#: a caller can ask for the result after a long weekend
TASK_KEEP_S_DEFAULT: Final = 7 * 86_400
#: for the message that opens a task: a caller may repeat it after a long failure
TASK_DEDUP_WINDOW_S: Final = 86_400
#: files of one input or result; the content policy reads the beginning of each
TASK_FILES_MAX: Final = 32
#: the latest attempts of a task, each with its worker and its traceback
TASK_ATTEMPTS_KEPT: Final = 10
#: about 50 frames of Python; a longer one loses its middle
TRACEBACK_BYTES_MAX: Final = 8 * 1024
# a host and a process; a longer name loses its end
WORKER_NAME_CHARS_MAX: Final = 128
#: default lifetime of a task token, as for most OAuth access tokens
TOKEN_TTL_S: Final = 3600
#: a link in an e-mail must last through a holiday; no command withdraws a single token
TOKEN_TTL_S_MAX: Final = 30 * 86_400
#: descendants of one task, each with a row at this task; a task group can be larger
SUBTASKS_MAX: Final = 1000
#: levels below a task; each new state of a subtask changes all its ancestors
SUBTASK_DEPTH_MAX: Final = 8
# so often a subtask finds out whether its parent still exists
SUBTASK_CHECK_S: Final = 3600
# changes of the state of each task in a tree: about ten attempts or questions
TREE_TIMES_KEPT: Final = 32
# then a reply with nodes or questions ends; it has space for 1000 usual nodes
TREE_PAGE_BYTES: Final = internal_bound("reply.tree_page_bytes", 512 * 1024, least=64)
#: stored steps of one task; each later run reads all of them
TASK_STEPS_MAX: Final = 50_000
# items of one fan-out that run in threads at the same time; systems limit the threads of a process
FAN_OUT_THREADS_MAX: Final = 1000
# a fan-out that stops waits so long for its running steps, as a failed function does
FAN_OUT_STOP_S_MAX: Final = 60
#: steps that one TASK.UPDATE stores, as many as its `sends`
STEPS_MAX: Final = 100
#: the name of a step or a signal; it can contain the id of a tool call
STEP_NAME_BYTES_MAX: Final = 256
# clients write a short hash and a count
STEP_KEY_BYTES_MAX: Final = 64
# digests that a client stores for the arguments of one call; each adds about 25 bytes to its row
CALL_ARGUMENTS_MAX: Final = 16
#: each open task may store so much after the shared overdraft is used up
STEP_OVERDRAFT_BYTES: Final = 1024 * 1024
# steps or signals in one reply
STEP_PAGE_MAX: Final = 1000
# then such a reply ends
STEP_PAGE_BYTES: Final = internal_bound("reply.step_page_bytes", 512 * 1024, least=64)
#: signals of one task; each later run reads all of them
TASK_SIGNALS_MAX: Final = 10_000
#: names of signals that a task waits for at once; the record of the task contains them
WAIT_SIGNALS_MAX: Final = 100
# for each open child, a parent waits so long after the first one has completed: a run reads all
# steps
CHILD_PAUSE_S: Final = 1
# a child that waits for a person must not hold up the work behind its siblings
CHILD_PAUSE_S_MAX: Final = 60
# then a waiting parent first looks whether its children still exist; the pauses double
CHILD_PROBE_S_MIN: Final = 10
# the worker of a canceled task has this time to stop, before another one gets its clean-up
CLEANUP_PAUSE_S: Final = 2
# disconnected worker versions that a paused task remembers; an older one may try it again
PAUSED_VERSIONS_KEPT: Final = 16
#: each text of a pause, which can name a step, its arguments and the path of a source file
PAUSE_TEXT_BYTES_MAX: Final = 4096
# the token of a paused call; clients write a few digests and numbers
PAUSE_CALL_CHARS_MAX: Final = 200
# a shorter journal replays faster than a busy worker becomes free
STICKY_STEPS_MIN: Final = 50
# a task with a longer one waits so long for the worker that may have its run in memory
STICKY_MS: Final = 100
# A task that one worker cannot open waits so long after the broker has last seen another worker,
# which may be between two requests.
DECLINED_TASK_WAIT_MS: Final = 6000
# A worker that drains without a deadline continues its tasks so long, as a draining client does.
# An endless loop of steps must not keep the program alive.
DRAIN_STEPS_S: Final = 30.0
# A draining worker expects at most this duration of a step that differs from the longest one of its
# run: half the time after SIGTERM, so that a short last step still follows a long call of a model.
DRAIN_OTHER_STEP_S_MAX: Final = 10.0
# A draining worker keeps this time for storing its last step, and for handing its task over.
DRAIN_RESERVE_S: Final = 1.0
# of steps that one snapshot replaces; the record of the task lists the ranges between them
FREED_RANGES_MAX: Final = 1000
#: a person selects one of them
QUESTION_CHOICES_MAX: Final = 100
#: users and groups that may answer one question; a larger circle is a group
APPROVERS_MAX: Final = 100
#: the reason for which a worker has refused an answer; same as the reason of a task
REFUSAL_BYTES_MAX: Final = 1024
#: a task keeps the records of its latest answers, as many as events
TASK_ANSWERS_MAX: Final = 1000
#: the choices and the default; the record of the task contains them
QUESTION_FORM_BYTES_MAX: Final = 16 * 1024
# parts of live output in one request, as many as the messages of one FETCH
EMIT_PARTS_MAX: Final = 1000
# the numbers of parts are lower, so that they are exact in JavaScript
OUTPUT_NUMBER_MAX: Final = 1 << 53
#: the newest parts of a task that the broker keeps singly: a reader can be a full request behind
OUTPUT_PARTS_MAX: Final = 2000
# their JSON: the largest request
OUTPUT_PARTS_BYTES_MAX: Final = 1024 * 1024
#: the joined text of the parts of a task: about 60,000 tokens of a language model
OUTPUT_TEXT_BYTES_MAX: Final = 256 * 1024
# parts in this text; each needs 16 bytes of memory more
OUTPUT_TEXT_PARTS_MAX: Final = 65_536
#: the single parts stay after the end of the task, for readers that are behind or reconnect
OUTPUT_KEEP_S: Final = 60.0
# live output on one broker: about 700 tasks with 1000 tokens each
OUTPUT_MEMORY_BYTES: Final = 128 * 1024 * 1024
#: other agents that get a task which the first one does not start
ALTERNATIVES_MAX: Final = 4
#: moves of one routed task; a task that crashes its agents must not visit them for ever
ROUTED_MOVES_MAX: Final = 10
#: the description of an agent for AGENT.SEND: a few sentences
CAPABILITY_BYTES_MAX: Final = 1024
#: agents in one question for the judge of routing; the right one is rarely further down
JUDGE_OPTIONS_MAX: Final = 5
#: the same if only words were compared, which often miss the right agent
JUDGE_KEYWORD_OPTIONS_MAX: Final = 20
#: of each agent in such a question: this and the next two limit it to about 400 tokens
JUDGE_DESCRIPTION_CHARS_MAX: Final = 600
#: the skills of each agent that are nearest to the request
JUDGE_SKILLS_MAX: Final = 3
#: of each such skill, with its examples
JUDGE_SKILL_CHARS_MAX: Final = 300
#: the judge or a guard has this long for progress on a question; a late verdict serves a retry
JUDGE_TASK_TTL_S: Final = 30
#: for a question that makes progress: enough for the longest text, with 30 seconds for each piece
REFEREE_WORK_S_MAX: Final = 900
#: their model is down if its rate limit lets nothing pass for this long; most limits are per minute
REFEREE_RATE_LIMIT_S_MAX: Final = 90
#: tasks that one broker gives the judge or a guard at a time; more would expire in its mailbox
JUDGE_QUESTIONS_MAX: Final = 64
#: questions of one broker that wait for the judge or a guard; further requests must retry
REFEREE_QUEUE_MAX: Final = 4096
#: after either was silent at so many deadlines in a row, requests stop waiting; one can be chance
JUDGE_MISSES_MAX: Final = 2
#: of a model's reply that `mq9 agent judge` reads; it has one name, and perhaps thoughts
JUDGE_REPLY_BYTES_MAX: Final = 1024 * 1024
#: verdicts that a broker keeps: about 3 MB
JUDGE_VERDICTS_MAX: Final = 10_000
#: how long it keeps one, because the model behind a running judge or guard can change
JUDGE_VERDICT_KEEP_S: Final = 3600
#: equally fit agents whose backlogs one request compares; of more, a random sample
ROUTING_COMPARED_MAX: Final = 16
#: a conversation keeps its agents so long after its last routed message
CONVERSATION_PIN_S: Final = 7 * 86_400
#: latest descriptions of a conversation whose agents the broker remembers
CONVERSATION_AGENTS_MAX: Final = 16
# time until the next agent gets the task
START_WITHIN_S_DEFAULT: Final = 30
#: one year
DELAY_S_MAX: Final = 365 * 86_400
#: one year, like the delay
TTL_S_MAX: Final = 365 * 86_400
#: five times the default of JetStream; longer than a restart or a failover takes
DEDUP_WINDOW_S_DEFAULT: Final = 600
#: the default of JetStream
DEDUP_WINDOW_S_MIN: Final = 120
#: the disk contains every message id until its window ends
DEDUP_WINDOW_S_MAX: Final = 86_400
#: who has removed a dead letter or a quarantined message; a colleague's list can be a day old
LETTER_OUTCOME_KEEP_S: Final = 86_400
# the header mq9-request-id gives access to a reply, so it must be too long to guess
REQUEST_ID_BYTES_MIN: Final = 16
# mailboxes with state in memory; the broker drops idle ones and loads them again on use
ACTIVE_MAILBOXES_MAX: Final = 50_000

# --- JetStream streams ----------------------------------------------------------------------------

#: streams of one slot, or of a single server; each stays in memory, with its configuration
STREAMS_MAX: Final = 10_000
#: with `$js.`, the name is the address of a mailbox
STREAM_NAME_BYTES_MAX: Final = 250
#: a subject is a part of an LMDB key, which has up to 511 bytes
STREAM_SUBJECT_BYTES_MAX: Final = 493
#: patterns in the configuration of one stream; each is compared with all others
STREAM_SUBJECTS_MAX: Final = 256
#: the configuration of a stream as JSON, which stays in memory
STREAM_CONFIG_BYTES_MAX: Final = 16 * 1024
# same as nats-server
STREAM_DESCRIPTION_BYTES_MAX: Final = 4096
#: headers of one message; same as nats-server
STREAM_HEADER_BYTES_MAX: Final = 65_535
# messages that one step of a stream reads or removes: about 3 ms
STREAM_STEP_ROWS: Final = internal_bound("stream_step_rows", 250, least=2)
# the same for large messages
STREAM_STEP_BYTES: Final = internal_bound("stream_step_bytes", 4 * 1024 * 1024, least=64)
# subjects or deleted sequences in one STREAM.INFO; same as nats-server for subjects
STREAM_INFO_ENTRIES_MAX: Final = 100_000
# messages that one publication or one step removes: about 8 ms
STREAM_REMOVED_ROWS: Final = internal_bound("stream_removed_rows", 500, least=2)
# a condition with wildcards that needs more steps yields: 5,000 subjects, 10 ms
STREAM_CONDITION_STEPS_MAX: Final = 20
# subjects in one STREAM.INFO; the client asks again for the rest
STREAM_INFO_BYTES_MAX: Final = 8 * 1024 * 1024
#: sources of one stream, and filters of one source; each source has a request to its origin
STREAM_SOURCES_MAX: Final = 128
# positions that a stream keeps; above this, it forgets those of removed sources
STREAM_POSITIONS_MAX: Final = 1024
#: times that sources, or `republish`, pass one message on to another stream
STREAM_COPY_HOPS_MAX: Final = 8
# messages that a mirror or a source reads at once; the last one can exceed this
STREAM_COPY_BYTES: Final = internal_bound("stream_copy_bytes", 256 * 1024, least=64)
# a request of a mirror or a source waits this long for a new message
STREAM_COPY_WAIT_S: Final = 2.0
# pause of a mirror or a source whose origin is missing, or whose stream is full
STREAM_COPY_RETRY_S: Final = 0.5
# messages that one step of a purge only counts: 2 ms, or 10 ms if all subjects differ
STREAM_CUT_ROWS: Final = internal_bound("stream_cut_rows", 2000, least=2)
#: of one atomic batch; same as nats-server
STREAM_BATCH_MESSAGES_MAX: Final = 1000
#: of one atomic batch, which is one commit
STREAM_BATCH_BYTES_MAX: Final = 16 * 1024 * 1024
# memory of all open batches of a broker
STREAM_BATCHES_BYTES_MAX: Final = 128 * 1024 * 1024
#: open atomic batches of one user in one stream; nats-server has as many for all users
STREAM_ATOMIC_BATCHES_MAX: Final = 50
# a batch without a message for this time is abandoned; same as nats-server
STREAM_BATCH_IDLE_S: Final = 10
# same as nats-server
STREAM_BATCH_ID_BYTES_MAX: Final = 64
# messages for one confirmation, shared by the fast batches of a stream; as in nats-server
STREAM_FLOW_MESSAGES_MAX: Final = 500
# of a counter; the time to convert a number grows with the square of its digits
STREAM_COUNTER_DIGITS_MAX: Final = 1000
#: schedules in all streams of a broker; their times stay in memory
STREAM_SCHEDULES_MAX: Final = 200_000
# a snapshot or a restore whose client is silent for this time ends; twice that of nats-server
STREAM_SNAPSHOT_IDLE_S: Final = 10
# of a snapshot that its client has not confirmed
STREAM_SNAPSHOT_WINDOW_BYTES_MAX: Final = 2 * 1024 * 1024
# purges of one stream that wait in its queue
STREAM_PURGES_MAX: Final = 1000
#: subjects of one DIRECT.GET with `multi_last`; same as nats-server
DIRECT_SUBJECTS_MAX: Final = 1024
# messages of one DIRECT.GET; the client asks again for the rest
DIRECT_BATCH_BYTES_MAX: Final = 8 * 1024 * 1024
# patterns with wildcards in `multi_last`; each subject is compared with all of them
DIRECT_WILDCARDS_MAX: Final = 32

# --- Consumers of streams -------------------------------------------------------------------------

#: of a broker; each watch of a bucket is one, and takes about 4 kB
CONSUMERS_MAX: Final = 50_000
#: of one stream: one message can concern all of them
STREAM_CONSUMERS_MAX: Final = 10_000
#: messages that one consumer has delivered, whatever `max_ack_pending` says
CONSUMER_UNACKED_MAX: Final = 65_536
#: open requests of one consumer, whatever `max_waiting` says
CONSUMER_WAITING_MAX: Final = 4096
# unacknowledged messages, requests, tokens of filters and blocks of backlogs: 500 MB
CONSUMER_ITEMS_MAX: Final = 2_000_000
#: of one consumer: they enter the tree of filters in one iteration
CONSUMER_FILTERS_MAX: Final = 256
# the configuration of a consumer as JSON; it stays in memory
CONSUMER_CONFIG_BYTES_MAX: Final = 16 * 1024
# a crash repeats the deliveries of twice this time; acknowledgements within it need no row
CONSUMER_SAVE_S: Final = 0.02
# that a consumer with flow control sends without an answer, as in nats-server
CONSUMER_FLOW_BYTES: Final = 2 * 1024 * 1024

# --- Streams on all brokers -----------------------------------------------------------------------

# names and subjects of all streams, and 32 for each token: 50,000 buckets
STREAM_DIRECTORY_BYTES_MAX: Final = 8 * 1024 * 1024
# a request about streams waits this long for other brokers; clients wait twice as long
STREAM_DIRECTORY_WAIT_S: Final = 2.5
# names in one reply to STREAM.NAMES; same as nats-server
STREAM_NAMES_PAGE_MAX: Final = 1024
# streams in one reply to STREAM.LIST; same as nats-server
STREAM_LIST_PAGE_MAX: Final = 256
# unconfirmed messages of a consumer on their way to another broker; then it waits
REMOTE_DELIVERY_BYTES_MAX: Final = 1024 * 1024

# --- Schedules ------------------------------------------------------------------------------------
#: the share of one user is 10,000: one for each customer
SCHEDULES_PER_MAILBOX_MAX: Final = 11_111
#: of all users on one broker, which counts those of each mailbox in memory
SCHEDULES_MAX: Final = 1_000_000
#: the name is part of a key on disk, and a header of each message
SCHEDULE_NAME_BYTES_MAX: Final = 128
#: a list of all minutes has 169 characters
CRON_CHARS_MAX: Final = 256
#: each run is a commit that no client waits for; NATS has the same minimum
SCHEDULE_EVERY_S_MIN: Final = 1
#: ten years, for `every` and `at`; more is a wrong unit
SCHEDULE_AHEAD_S_MAX: Final = 3650 * 86_400
# a later run counts as missed; a restart or a change of the leader takes less
SCHEDULE_LATE_S: Final = 60
#: missed times in a row that `missed: all` runs: an hourly schedule for 41 days
SCHEDULE_CATCH_UP_MAX: Final = 1000
#: if the clock goes back by more, schedules continue from the new time
SCHEDULE_SET_BACK_S_MAX: Final = 7 * 86_400
# pause before a run that has stored nothing is tried again; each attempt writes a row
SCHEDULE_RETRY_S_MAX: Final = 60

# --- Webhooks -------------------------------------------------------------------------------------
#: on one broker, which has all of them in memory; one user gets its share
WEBHOOKS_MAX: Final = 100_000
#: most HTTP servers accept this length; also for push notifications of A2A, as the next four
WEBHOOK_URL_CHARS_MAX: Final = 2048
#: for one call, with the lookup of the name; Standard Webhooks recommends 15 to 30
WEBHOOK_TIMEOUT_S: Final = 30.0
# of one header field of a response, of which aiohttp accepts 128; Node.js has this limit for all
WEBHOOK_FIELD_BYTES_MAX: Final = 16 * 1024
# the longest pause that a receiver can ask for with the header Retry-After
WEBHOOK_RETRY_AFTER_S_MAX: Final = 3600.0
#: that run at the same time on one broker, each with a connection. Others wait
WEBHOOK_CALLS_MAX: Final = 256
#: the same of one user, so that its slow receivers do not delay others
WEBHOOK_CALLS_PER_USER_MAX: Final = 32
# minimum time between two calls of a mailbox, however many messages arrive
WEBHOOK_GAP_S: Final = 1.0
# before a call is repeated; a function needs some seconds to start. The pause then doubles
WEBHOOK_PAUSE_S: Final = 5.0
# the longest of these pauses: a repaired receiver gets its call within this time
WEBHOOK_PAUSE_S_MAX: Final = 300.0

# --- Agents of other protocols --------------------------------------------------------------------
#: their connected agents and open calls on one broker; one user gets its share
AGENT_PROTOCOL_PLACES_MAX: Final = 10_000
#: inputs and replies of these calls in memory; one user gets its share
AGENT_PROTOCOL_BYTES_MAX: Final = 256 * 1024 * 1024
#: offered agents that one MQTT client sees; the broker reads them all after each change
A2A_MQTT_CARDS_MAX: Final = 1000
#: that one instance has at once; neither protocol lets an agent say how many it wants
FOREIGN_AGENT_TASKS_MAX: Final = 8
#: `max_deliver` of its new mailbox, because each attempt can cost a call of a model
FOREIGN_AGENT_ATTEMPTS_MAX: Final = 5
#: an agent that stays offline leaves the registry; many have a new name at each start
FOREIGN_AGENT_KEEP_S: Final = 7 * 86_400
#: text of one result, which the broker joins or splits in memory
FOREIGN_RESULT_BYTES_MAX: Final = 4 * 1024 * 1024

# --- Conversations and their context --------------------------------------------------------------
#: of a task result that is copied to its conversation; the same as an event
SESSION_RESULT_BYTES_MAX: Final = 64 * 1024
#: of the header mq9-context: space for a few short messages
CONTEXT_BYTES_MIN: Final = 1024
#: half of all headers of a message
CONTEXT_BYTES_MAX: Final = 8192
#: of a passage, unless its message ends: a shorter line says too little to be ranked alone
CONTEXT_PASSAGE_BYTES_MIN: Final = 100
#: of a passage: about what the embedding model reads, and two fit into the smallest context
CONTEXT_PASSAGE_BYTES_MAX: Final = 400
#: of the text of one message that a context can quote; reading it takes some milliseconds
CONTEXT_TEXT_BYTES_MAX: Final = 1024 * 1024
#: of the keyword index of one conversation: about 80,000 short messages, or 12 MB of English
CONTEXT_INDEX_BYTES_MAX: Final = 10 * 1024 * 1024
#: of the vectors of one conversation: its newest 16,384 passages with the default model
CONTEXT_VECTOR_BYTES_MAX: Final = 6 * 1024 * 1024
#: turns of one conversation that run or wait; they share one row
OPEN_TURNS_MAX: Final = 100
# of model calls in a partition: ten full trees. Without its claims, a task has its stored usage
CLAIMS_MAX: Final = 10_000
# of a new message, for the search; the embedding model reads even fewer
CONTEXT_QUERY_BYTES_MAX: Final = 2000
# the indexes of all sessions: about 120,000 short messages
CONTEXT_MEMORY_BYTES: Final = 64 * 1024 * 1024
# messages that wait for their context; with more, clients must retry
CONTEXT_WAITING_BYTES_MAX: Final = 64 * 1024 * 1024
# requests that wait for the embedding model; for further ones, only words count
CONTEXT_EMBEDDINGS_MAX: Final = 100
# a request waits this long for the model; then only words count
CONTEXT_EMBEDDING_S: Final = 1.0
# a request reads its session for this long, newest first; the rest is read in the background
CONTEXT_INDEXING_S: Final = 2.0

# --- Agents ---------------------------------------------------------------------------------------
#: the name is part of a key, and LMDB accepts keys up to 511 bytes
AGENT_NAME_BYTES_MAX: Final = 256
#: running instances of one agent; each has a copy of its card on the disk
AGENT_INSTANCES_MAX: Final = 1024
#: a silent instance keeps its place among those of its agent; outlasts a network outage
AGENT_INSTANCE_PLACE_S: Final = 3600
#: an agent is offline so long after its connection has closed; clients reconnect within 2 s
AGENT_RECONNECT_S: Final = 3
#: an agent that is offline for so long is gone, and its routed work moves; outlasts a restart
AGENT_GONE_S: Final = 45
#: routing remembers an expired agent for so long, and gives its requests only to a successor
EXPIRED_CARD_KEEP_S: Final = 7 * 86_400
#: expired agents that a broker remembers; a routed request may have to score them all
EXPIRED_CARDS_MAX: Final = 1000
#: of such an agent, with its earlier versions; it counts towards no quota
EXPIRED_CARD_BYTES_MAX: Final = 256 * 1024
#: instances of one agent that can start beyond a quota, to work off its backlog
AGENT_INSTANCES_OVERDRAFT_MAX: Final = 32
#: same as a message; AgentCards have a few kB
AGENT_RECORD_BYTES_MAX: Final = 1024 * 1024
#: objects and lists in it: a list of 2,000 tools; reading them takes 25 ms
AGENT_RECORD_OBJECTS_MAX: Final = 20_000
#: the search indexes are in memory
AGENTS_MAX: Final = 1_000_000
#: of the id of a lease, which is the only secret between clients of one user
AGENT_LEASE_CHARS_MIN: Final = 16
#: of the same id
AGENT_LEASE_CHARS_MAX: Final = 128
# in a cluster: the KEEPALIVEs of this time share one request to each leader
KEEPALIVE_BATCH_S: Final = 0.25
# then the reply goes out without a count; together, both are under three seconds
KEEPALIVE_GATHER_S: Final = 2.5
#: on one broker of a cluster; a client sends one in ten seconds
KEEPALIVES_WAITING_MAX: Final = 50_000

# --- Storage --------------------------------------------------------------------------------------
#: SEND stops when less than max(5 %, 1 GiB) is free, so that ACK and DELETE still have space
DISK_RESERVE_FRACTION: Final = 0.05
#: the 1 GiB of the line above
DISK_RESERVE_BYTES: Final = 1024 * 1024 * 1024
# enough for small installations; the map grows automatically
MAP_BYTES_INITIAL: Final = 256 * 1024 * 1024
# the map uses address space, not disk space
MAP_BYTES_MAX: Final = 1 << 42
# of the steps, the result or the output in one pack: zlib needs about 3 ms for them
PACK_BYTES_MAX: Final = 64 * 1024
#: a follower may fill so much of its reserve with new messages, until the leaders know
FOLLOWER_RESERVE_FRACTION: Final = 0.25
#: of the reserve: the allowance of each task ends here, so that other tasks can still finish
DISK_ALLOWANCE_FRACTION: Final = 0.625
#: of the reserve: no task stores more below it; the rest is for deletions and for a meta node
DISK_FLOOR_FRACTION: Final = 0.5
#: of the reserve: the data file does not grow below it, whatever requests are already on their way
DISK_HARD_FLOOR_FRACTION: Final = 0.25
#: an outcome of this size is stored also at the floor, because it lets its task give way
DISK_SMALL_WRITE_BYTES: Final = 4 * 1024
#: history keeps this part of the capacity free, which is more than ACCOUNT_SHARE leaves
DISK_WATERMARK_FRACTION: Final = 0.125
#: the same with several worker processes, if the system cannot trim their files
DISK_WORKER_WATERMARK_FRACTION: Final = 0.5
#: of the reserve: with less space, although all history is deleted, an operator must act
DISK_ALERT_FRACTION: Final = 0.5
# history is deleted in amounts of at least this size; a store varies by less without any new data
DISK_STEP_BYTES: Final = 1024 * 1024
# the map grows when less than this is free, because LMDB needs free pages to delete
MAP_RESERVE_BYTES: Final = 64 * 1024 * 1024
# preallocated in the data file, so that deletes still work on a full disk
BALLAST_BYTES: Final = 16 * 1024 * 1024
# of a small disk, the ballast takes at most this part of the space above the reserve
BALLAST_FRACTION: Final = 1 / 16
# for two commits of the largest size; the journal begins with 1 MiB
JOURNAL_BYTES: Final = 32 * 1024 * 1024
# of commits that are not in LMDB yet; the more there are, the more rows share a page
RECENT_BYTES_MAX: Final = 2 * 1024 * 1024
# the same in rows; limits how long LMDB needs for them
RECENT_ROWS_MAX: Final = internal_bound("recent_rows", 8192, least=16)
# replaces RECENT_BYTES_MAX while the disk has little free space
RECENT_BYTES_MIN: Final = 256 * 1024
# "little", besides the reserve: LMDB may need a new page for each row
RECENT_FREE_BYTES: Final = 512 * 1024 * 1024
# between two checkpoints; the data file cannot use its free pages meanwhile
CHECKPOINT_BYTES: Final = 16 * 1024 * 1024
# `mq9 repair` skips so many ids in each mailbox; a full journal has fewer messages
LOST_IDS_MAX: Final = 1_000_000
# of repairs that a broker keeps; twice as many while they may contain the last copy of a slot
DAMAGED_FOLDERS_MAX: Final = 2
# a server reads a data file up to this size completely when it starts
CHECKED_BYTES_MAX: Final = 32 * 1024 * 1024
# a broker of a cluster checks the pages of a larger data file for at most this time when it starts
PAGE_CHECK_S: Final = 60.0
# operations in one transaction; limits how long a commit blocks the event loop
COMMIT_OPS_MAX: Final = 16_384
# the same for large messages
COMMIT_BYTES_MAX: Final = 16 * 1024 * 1024
# bytes that wait for a commit; with more, the broker stops reading from senders
STAGED_BYTES_MAX: Final = 64 * 1024 * 1024
# a broker slows down busy connections if the work in progress would take longer at its recent rate
INTAKE_DELAY_S: Final = 0.2
# it always permits so much work in progress, so that a slow disk has large commits
INTAKE_BYTES_MIN: Final = 1024 * 1024
# and never more, which is enough for 400 MB/s if a commit takes 10 ms
INTAKE_BYTES_MAX: Final = 4 * 1024 * 1024
# a connection with so much input in about a second is the first one to be slowed down
INTAKE_HEAVY_BYTES: Final = 256 * 1024
# what a message counts there besides its size, because it needs processor time
INTAKE_MESSAGE_BYTES: Final = 1024
# for the input of busy connections, until it yields to commits and other brokers
INTAKE_ITERATION_S: Final = 0.004
# if an fsync takes longer, commits move to the writer thread
INLINE_COMMIT_S_MAX: Final = 0.002
# expired rows deleted in one step
RECLAIM_PER_TICK: Final = 1000
# time between two steps: the broker deletes up to 4,000 rows per second
RECLAIM_TICK_S: Final = 0.25
# the default of --slow-request-s: as long as a short lease, and far above a commit on a slow disk
SLOW_REQUEST_S: Final = 1.0
#: between two log lines about slow requests, or about stalls, with the same cause
SLOW_LOG_INTERVAL_S: Final = 10.0
# of the timer that measures the lag of the event loop; also the precision of a slow request's time
LOOP_TICK_S: Final = 0.05
# shorter waits explain no slow request, and only their histograms count them
LONG_WAIT_S_MIN: Final = 0.005
# of each cause; even the shortest ones together are as long as a slow request
LONG_WAITS_KEPT: Final = 256
# the longest wait stays in the metrics at least this long, which is the default scrape interval
LONGEST_WAIT_WINDOW_S: Final = 60.0
# new objects that start a garbage collection; requests in flight have thousands, which need none
GC_NEW_OBJECTS: Final = 8000
# Python's second threshold: 0 freezes after every other collection, so one examines 16,000 objects
GC_YOUNG_COLLECTIONS: Final = 0
# between two young collections that do not depend on the number of objects
GC_YOUNG_INTERVAL_S: Final = 0.5
# their survivors are frozen once these collections have taken this long together
GC_UNFROZEN_S_MAX: Final = 0.002
# memory must stay large for this long to cause a full collection; most bursts are shorter
GC_GROWTH_PERIOD_S: Final = 600.0
# between two measurements of the memory, which may end in a full collection
GC_CHECK_INTERVAL_S: Final = 60.0
# of a full collection after a partition has closed: it costs no lease, and starts no election
GC_PAUSE_S_MAX: Final = 0.2
# after this growth, half of the heap may be garbage
GC_URGENT_GROWTH: Final = 2
# of a full collection after that growth: a whole lease outlasts it, and the next heartbeat
GC_URGENT_PAUSE_S_MAX: Final = 1.0
# after this growth, it runs whatever its pause is: running out of memory would be worse
GC_FORCED_GROWTH: Final = 4
#: of the memory: all mailboxes in memory; the rest is for clients and indexes
MAILBOX_MEMORY_SHARE: Final = 0.5
#: of the audit log: about 10 million events; the oldest ones make space for new ones
AUDIT_BYTES_MAX: Final = 1024 * 1024 * 1024
# a reader decodes a row in 1 ms
AUDIT_EVENTS_PER_ROW: Final = 1000
# in one request of a broker without storage: about 1 MB with the longest subjects
AUDIT_EVENTS_PER_RELAY: Final = internal_bound("audit_events_per_relay", 250)
# wait on a broker without storage, usually 5 MB; the log gets the number of others
AUDIT_EVENTS_RELAYED_MAX: Final = 20_000
# events without a change wait this long for the commit of a change
AUDIT_WAIT_MS: Final = 1000
# of one network; the log contains the number of the others: 100 MB in a day
AUDIT_REFUSALS_PER_MINUTE_MAX: Final = 600
# networks whose refusals are counted separately; the others share one count
AUDIT_NETWORKS_MAX: Final = 100
#: archived together; more would delay clients for more than 5 ms
ARCHIVE_BLOCK_MESSAGES: Final = 1000
# the same before compression; larger blocks are hardly smaller per message
ARCHIVE_BLOCK_BYTES: Final = 256 * 1024
# of a block after decompression: twice the largest payload
ARCHIVE_CONTENT_BYTES_MAX: Final = 16 * 1024 * 1024
# decompressed blocks in memory, for readers that return to them
ARCHIVE_CACHE_BYTES: Final = 64 * 1024 * 1024
# the archiver looks for old messages in each mailbox at most this often
ARCHIVE_ROUND_S: Final = 5.0
# mailboxes that it examines in one step; most of them take 10 µs
ARCHIVES_PER_TICK: Final = 16
# of one mailbox, before the others run
ARCHIVE_BLOCKS_PER_SLICE: Final = 256
# objects read at the same time, each in a thread
ARCHIVE_DOWNLOADS_MAX: Final = 4
# objects that requests wait for; with more, clients must retry
ARCHIVE_DOWNLOADS_WAITING_MAX: Final = 1000
# blocks in memory on their way to the object store
ARCHIVE_UPLOADS_WAITING_MAX: Final = 64
# longest pause before the next upload after failures; the pauses double
ARCHIVE_RETRY_S_MAX: Final = 60.0
# the URL of an object is longer by 100 bytes and part of a key; LMDB accepts 511 bytes
ARCHIVE_URL_BYTES_MAX: Final = 256
# after the first new message of a restored stream: clients from before the restore reconnect in it
RESUMPTION_S: Final = 600
# that a restored stream remembers; a forgotten one gets some messages again
RESUMED_CLIENTS_MAX: Final = 1000
# objects without messages are deleted this much later: a backup may need them
UNUSED_OBJECT_S: Final = 7 * 86_400
#: fixed when the data directory is created, so that it can join a cluster later
SLOTS: Final = 256

# --- Meta service ---------------------------------------------------------------------------------
# half an append batch; PySyncObj splits and pickles larger entries
META_COMMAND_BYTES_MAX: Final = 512 * 1024
# entries in one frame; the last entry may exceed it
META_APPEND_BYTES_MAX: Final = 1024 * 1024
# twice an append batch with its last entry and the envelope
META_FRAME_BYTES_MAX: Final = 4 * 1024 * 1024
# what a peer may send before it is authenticated
META_HELLO_BYTES_MAX: Final = 4096
# committed entries that a meta node describes in its hello; they need at most 1.5 KiB of it
META_HELLO_SAMPLES_MAX: Final = 48
# A sole meta node without stored members listens this long for the nodes of an existing cluster.
# They try to connect at least every 0.3 s.
META_LISTEN_ALONE_S: Final = 0.75
# A meta node whose --members differs from its stored members lets the others lead, unless they
# elect nobody in so many rounds of pre-votes. That is about 3 s, or five election timeouts.
META_ROUNDS_DECLINED_MAX: Final = 20
# Five meta nodes, and space to add two before two others leave. Each further one slows commits.
META_MEMBERS_MAX: Final = 7
# Addresses of removed meta nodes that the service remembers, to recognize a repeated command and an
# outdated --members. Every message of the leader contains them.
META_FORMER_ADDRESSES_MAX: Final = 16
# The name of a meta node, as a label in DNS. A Hello must have space for all names.
META_NODE_NAME_CHARS_MAX: Final = 63
# The host of a meta node, as a name in DNS.
META_NODE_HOST_CHARS_MAX: Final = 253
# same as for the CONNECT of a client
META_HELLO_TIMEOUT_S: Final = 2.0
# for a new connection to a meta node in the same data centre; a lease outlasts several attempts
META_CONNECT_S_MIN: Final = 0.2
# the same for a distant node: TCP, TLS and HTTP/2 take one round trip each
META_CONNECT_S_MAX: Final = 2.0
# connections that are not authenticated yet; for a further one, the node closes the oldest
META_HELLOS_MAX: Final = 256
# unsent bytes to one peer; with more, frames are dropped, and Raft resends
META_PEER_PENDING_BYTES_MAX: Final = 16 * 1024 * 1024
# proposals that wait for a commit; the meta node rejects further ones
META_PROPOSALS_MAX: Final = 10_000
# reports of brokers wait this long to share a write, which costs about 50 kB on each meta node
META_REPORT_WAIT_S: Final = 3.0
# so many reports are worth a write of their own, and are applied in a few milliseconds
META_REPORTS_WAITING_MAX: Final = 64
# an idle meta service still writes this often, to find a failed disk before a failover needs it
META_IDLE_WRITE_S: Final = 30.0
# with more entries, the meta node removes the oldest ones from the journal
META_LOG_ENTRIES_MAX: Final = 20_000
# the same in bytes, because the journal is also in memory
META_LOG_BYTES_MAX: Final = 64 * 1024 * 1024
# applied entries that stay, so that a slightly slow peer needs no snapshot
META_LOG_ENTRIES_KEPT: Final = 5_000
# read and sent between two heartbeats
META_SNAPSHOT_CHUNK_BYTES: Final = 256 * 1024
# the map uses address space, not disk space
META_MAP_BYTES: Final = 1 << 36
# replies kept for repeated requests; the least recently used one is dropped first
META_CLIENTS_REMEMBERED_MAX: Final = 4096
# the meta node applies this many floors in one step of 16 ms
META_FLOORS_PER_COMMAND_MAX: Final = 10_000
# floors in one GetOffsets message
META_FLOORS_PER_CHUNK: Final = internal_bound("meta_floors_per_chunk", 2_000)
# changes of the leading meta process that a view lists; a broker that has missed more counts as
# behind
META_RUNS_MAX: Final = 64
#: each broker has a heartbeat stream and a watch stream
META_BROKERS_MAX: Final = 1_000
# a request waits this long for a heartbeat that proves that a broker runs: three heartbeats by
# default, and less than a client of the meta service waits for one node
META_WITNESS_WAIT_S: Final = 1.5
#: the complete slot table is in memory and in every snapshot
META_SLOTS_MAX: Final = 4_096
# `mq9 cluster transfer` waits this long for a hand-over, and then imposes the change. The leader
# learns of it within a second, and the meta service gives it five more.
TRANSFER_HAND_OVER_S: Final = 6.0
# name of a broker, zone or address
META_NAME_BYTES_MAX: Final = 256
# heartbeat and watch streams of one meta node
META_STREAMS_MAX: Final = 4_096

# --- Brokers of a cluster -------------------------------------------------------------------------
# unsent bytes to one peer; with more, the broker delays less urgent data
PEER_QUEUE_BYTES_MAX: Final = 8 * 1024 * 1024
# one gRPC message: the largest payload or repair with its envelope
PEER_MESSAGE_BYTES_MAX: Final = 96 * 1024 * 1024
#: keys in the replication log of a shard; a start reads no more than this
SHARD_LOG_BYTES_MAX: Final = 16 * 1024 * 1024
#: the same in commits
SHARD_LOG_ENTRIES_MAX: Final = 50_000
#: for each slot, while a leader keeps its log for a replica that is behind
SLOT_LOG_BYTES_MAX: Final = 8 * 1024 * 1024
#: the same in commits; a replica that is further behind gets a snapshot
SLOT_LOG_ENTRIES_MAX: Final = 20_000
# values sent in one step to a replica that is behind; more are sent in parts
REPAIR_BYTES_MAX: Final = 16 * 1024 * 1024
# rows in one part of a snapshot; the leader reads them in one step
COPY_ROWS: Final = internal_bound("copy_rows", 1000)
# the same in bytes
COPY_BYTES: Final = 1024 * 1024
#: a copy, move, split, merge or hand-over without progress for so long is reported as a problem
JOB_STALLED_S: Final = 60
#: a new cluster rebuilds the replicas of a broker that has been missing for so long, which is more
#: than a reboot or the rescheduling of a pod takes
REBUILD_AFTER_S: Final = 15 * 60
# the longest such time that can be set; more than a month means never, for which there is 0
REBUILD_AFTER_S_MAX: Final = 30 * 86_400
# No replica is rebuilt while several brokers are missing, and they are this part of all. The cause
# is then probably a network or a zone, which returns, and the copies would overload the rest.
REBUILD_MISSING_FRACTION: Final = 1 / 3
#: a split, merge or hand-over waits so long for a moment in which no client loses anything
HAND_OVER_WAIT_S_MAX: Final = 20.0
# snapshots that one replica receives at the same time
COPIES_PER_PEER_MAX: Final = 4
# how much faster the clock of one machine may run than another one, without two leaders at once
CLOCK_RATES: Final = 1.1
# a replica leaves the in-sync set if it acknowledges nothing for this long
REPLICA_LAG_S_MAX: Final = 2.0
# a broker that uses a whole core can delay a reply or a commit for so long without being slow
BUSY_DELAY_S: Final = 0.3
# a broker pauses its commits for a backup; less than the lag, so that it stays in sync
BACKUP_PAUSE_S_MAX: Final = 1.5
# after this time without enough replicas, waiting clients receive an error and can retry
UNCOMMITTED_S_MAX: Final = 5.0
# envelopes in one batch; the receiver processes them in a few milliseconds
PEER_BATCH_ENVELOPES_MAX: Final = internal_bound("peer_batch_envelopes", 1000)
# the same for large envelopes
PEER_BATCH_BYTES_MAX: Final = 1024 * 1024
# unsent bytes to a peer that does not read; with more, the link is closed
PEER_BACKLOG_BYTES_MAX: Final = 256 * 1024 * 1024
# same as for the CONNECT of a client
PEER_HELLO_TIMEOUT_S: Final = 2.0
# streams whose broker has not identified itself yet
PEER_HELLOS_MAX: Final = 64
# of all file descriptors: connections to the port for brokers; clients need the others
PEER_DESCRIPTORS_SHARE: Final = 0.25
# a peer whose process is silent for 2.5 times this time is disconnected
PEER_KEEPALIVE_MS: Final = 2000
# longest time between two attempts to connect to a broker
PEER_REDIAL_S_MAX: Final = 2.0
# An attempt to connect waits this long for the name server, and then uses the known addresses. A
# healthy name server needs milliseconds, and a lease must outlast several such waits.
LOOKUP_WAIT_S: Final = 0.25
# an answer of the name server counts as current for this time; the default TTL of CoreDNS
LOOKUP_FRESH_S: Final = 5.0
# An address that a name no longer has is tried this rarely, because each attempt can take a second.
EARLIER_ADDRESS_PAUSE_S: Final = 5.0
# requests wait this long for a new leader of their slot; the SDKs stop waiting after the same time
FORWARD_WAIT_S: Final = 5.0
# brokers that start together join in this time; after it, replies say that too few are running
SHORTAGE_WAIT_S: Final = 3.0
# a broker stays ready this long after it has left an in-sync set; a busy one returns earlier
OUT_OF_SYNC_READY_S: Final = 30.0
# time between two checks whether the slot has a leader
FORWARD_RETRY_S: Final = 0.1
# requests that wait for the leader of one slot
FORWARD_WAITING_MAX: Final = 1000
# the same in bytes; one larger request may wait alone
FORWARD_WAITING_BYTES_MAX: Final = 8 * 1024 * 1024
# requests in progress at other brokers, including those that wait
FORWARDS_MAX: Final = WAITERS_MAX + TASK_WAITERS_MAX
# messages that a slot sends to another slot in one request
TRANSFER_MESSAGES_MAX: Final = internal_bound("transfer_messages", 256)
# the same in bytes: requests of many slots may wait for the same new leader
TRANSFER_BYTES_MAX: Final = internal_bound("transfer_bytes", 64 * 1024, least=64)
# messages of a slot on their way to another; with more, clients must retry
TRANSFERS_WAITING_MAX: Final = 10_000
# pushed across brokers and not known to be flushed: one round trip of data
PUSH_AHEAD_BYTES: Final = 4 * PUSH_WINDOW_BYTES

# --- Other clusters -------------------------------------------------------------------------------

#: names in --peers; each has metrics, and a link from each broker
PEERS_MAX: Final = 64
#: default for one peer on one broker: a week of 1.5 messages of 1 KiB per second
PEER_OUTBOX_BYTES: Final = 1024 * 1024 * 1024
# what each mailbox with waiting messages counts there, because it needs memory
PEER_QUEUE_BYTES: Final = 4096
#: default: after this time in the outbox, a message becomes a dead letter
PEER_KEEP_S: Final = 14 * 86_400
#: the highest value of the setting: less than the next limit, so that no message is doubled
PEER_KEEP_S_MAX: Final = 21 * 86_400
# a receiver remembers a stream so long after its last message
PEER_MARK_KEEP_S: Final = 30 * 86_400
# for the streams of one peer on one broker: 4 million without refusals
PEER_MARKS_BYTES_MAX: Final = 256 * 1024 * 1024
# messages for one mailbox in one round trip: 12 MiB/s with a delay of 80 ms
PARCEL_BYTES: Final = 1024 * 1024
# the same as a number: more than a broker stores in 80 ms
PARCEL_MESSAGES_MAX: Final = 2048
# on their way from one broker to one peer; calls of clients wait behind them
PARCELS_BYTES_MAX: Final = 4 * 1024 * 1024
# requests for tasks and agents that wait for one peer; below PENDING_BYTES_MAX
PEER_CALLS_BYTES_MAX: Final = 24 * 1024 * 1024
# what each of them counts besides its size, so that about 6,000 can wait
PEER_CALL_BYTES: Final = 4096
# for the answer of a peer: twice the longest wait of TASK.GET
PEER_CALL_S_MAX: Final = 120.0
#: wildcard grants of its client that the search of a peer applies here; each can read all names
PEER_PATTERNS_MAX: Final = 16
# DISCOVER omits a peer that is slower; the SDKs stop waiting after 5 s
PEER_DISCOVER_S: Final = 4.5
# a call or an answer: the largest message, or reply
PEER_FRAME_BYTES_MAX: Final = PAYLOAD_BYTES_HARD_MAX + 4 * 1024 * 1024
# of a link in one NATS message, so that also a slow network shows that it works
PEER_CHUNK_BYTES: Final = 64 * 1024
# then a link is closed; both sides write something every second
PEER_SILENCE_S_MAX: Final = 15.0
# the pauses of a mailbox that cannot take messages double from 1 s to this value
PEER_RETRY_S_MAX: Final = 60.0
# the same for attempts to connect
PEER_DIAL_PAUSE_S_MAX: Final = 10.0
# from one peer to one broker: each broker of the peer has one
PEER_LINKS_MAX: Final = 256

# --- MQTT connections -----------------------------------------------------------------------------
# for the TLS handshake, and again for CONNECT: a microcontroller needs seconds for a signature
MQTT_LOGIN_S: Final = 10.0
# the only packet before the login: the longest access token, and a large will
MQTT_CONNECT_BYTES_MAX: Final = 64 * 1024
#: of a topic as a subject; two of them fit into the control line of a NATS client
MQTT_SUBJECT_BYTES_MAX: Final = 2000
# user properties of one packet, which are read in one step
MQTT_PACKET_ITEMS_MAX: Final = 1024
# each subscription adds so many to SUBSCRIPTION_TOKENS_MAX; Home Assistant needs 3 to 5
MQTT_LEVELS_PER_FILTER: Final = 8
# consecutive publications that are processed together: about one slice of a connection
MQTT_RUN_MAX: Final = internal_bound("mqtt_run", 256)
#: the specification demands 23; clients use UUIDs and host names
MQTT_CLIENT_ID_BYTES_MAX: Final = 256
#: publications of one client that wait for their confirmation; a commit serves hundreds
MQTT_RECEIVE_MAX: Final = 1024
#: messages that one client has not confirmed, unless it states fewer; each needs only its id
MQTT_IN_FLIGHT_MAX: Final = 4096
#: messages that wait until one client confirms others; above it, it is closed
MQTT_WAITING_BYTES_MAX: Final = 16 * 1024 * 1024
# the same of all clients of a broker
MQTT_ALL_WAITING_BYTES_MAX: Final = 256 * 1024 * 1024
#: of one connection in each direction; mosquitto has 10
MQTT_TOPIC_ALIASES_MAX: Final = 32
#: of one client; Home Assistant has up to three for each entity
MQTT_FILTERS_MAX: Final = 20_000
# of all filters of one client: each level can be a node of the subscription tree
MQTT_FILTER_LEVELS_MAX: Final = 128_000
#: on disk, of all users: ten million small messages; they need no memory
MQTT_RETAINED_BYTES_MAX: Final = 4 * 1024**3
# retained messages that are read for a client at once; the last one can exceed this
MQTT_RETAINED_PAGE_BYTES: Final = internal_bound("mqtt_retained_page_bytes", 256 * 1024, least=64)
# first pause if the retained messages cannot be read, for example without a leader
MQTT_RETAINED_RETRY_S: Final = 1.0

# --- MQTT sessions --------------------------------------------------------------------------------
#: after its last connection, also for MQTT 3.1.1; a forgotten device needs space
MQTT_SESSION_EXPIRY_S_MAX: Final = 30 * 86_400
#: of one session, then old ones are dropped: a day of one message each second
MQTT_QUEUE_MESSAGES_MAX: Final = 100_000
#: the same in bytes; one larger message may wait alone
MQTT_QUEUE_BYTES_MAX: Final = 64 * 1024 * 1024
# of the filters and wills of one broker, with 256 for each level: 500,000
MQTT_FILTER_BYTES_MAX: Final = 512 * 1024 * 1024
# connections and publications wait this long for a new leader; longer than a failover takes
MQTT_LEADER_WAIT_S: Final = 15.0
# a SUBACK or a takeover waits this long for a broker that does not answer
MQTT_ANNOUNCE_WAIT_S: Final = 2.5
# if a broker does not answer for this time, the wills of its clients are due
MQTT_BROKER_LOST_S: Final = 10.0
# first pause between two such questions, and before a will or the end of a session is tried again
MQTT_RETRY_S: Final = 1.0

# --- AMQP -----------------------------------------------------------------------------------------
# for the TLS handshake, and again for the login; same as RabbitMQ
AMQP_LOGIN_S: Final = 10.0
# what the broker proposes; same as RabbitMQ
AMQP_HEARTBEAT_S: Final = 60
# same as RabbitMQ; a larger message has several frames
AMQP_FRAME_BYTES_MAX: Final = 128 * 1024
#: names and arguments of one method: the smallest frame of the specification
AMQP_METHOD_BYTES_MAX: Final = 4096
#: levels of the headers of a message; clients decode them with recursion
AMQP_TABLE_DEPTH_MAX: Final = 32
#: of one connection; same as RabbitMQ
AMQP_CHANNELS_MAX: Final = 2047
# publications and acknowledgements of one connection in progress; then it is not read
AMQP_UNCONFIRMED_MAX: Final = 4096
# messages that are stored or fetched together: about one slice of a connection
AMQP_RUN_MAX: Final = internal_bound("amqp_run", 256)
# pause before a fetch or an acknowledgement is tried again, for example without a leader
AMQP_RETRY_S: Final = 0.5
#: of one exchange, whose leader has them in memory
AMQP_BINDINGS_MAX: Final = 10_000
#: consuming connections of one queue, and also its exchanges: one row has all of them
AMQP_QUEUE_USERS_MAX: Final = 1000
#: queues that get one message; all copies are in one commit
AMQP_COPIES_MAX: Final = 1000
#: these copies together: half of what may wait for a commit
AMQP_COPIES_BYTES_MAX: Final = 32 * 1024 * 1024
# to match a routing key with patterns that are full of wildcards: some milliseconds
AMQP_MATCH_STEPS_MAX: Final = 50_000
#: after so long without a link to a broker, its connections lose their temporary queues
AMQP_OWNER_WAIT_S: Final = 10
# as lines: a frame full of headers, each as a text and in Base64
AMQP_HEADERS_BYTES_MAX: Final = 384 * 1024
#: publications of one channel that wait for their commit, in memory
AMQP_TRANSACTION_BYTES_MAX: Final = 32 * 1024 * 1024
#: open tasks with `reply_to` of one connection; further ones are refused
AMQP_AWAITED_TASKS_MAX: Final = 20_000
# a consumer with capacity asks again within this time, unless its client does not read
AMQP_ROOM_S: Final = 2.0
#: deliveries of one channel without an acknowledgement: the largest prefetch count
AMQP_UNACKED_MAX: Final = 65_535

# --- Kafka clients --------------------------------------------------------------------------------
#: of one broker; a client opens one to each broker, and one for its group
KAFKA_CONNECTIONS_MAX: Final = 1024
#: a Fetch of 5,000 partitions; only Produce may be larger
KAFKA_REQUEST_BYTES_MAX: Final = 256 * 1024
# in all lists of a request: as many numbers as fit into the size above
KAFKA_REQUEST_ELEMENTS_MAX: Final = 65_536
#: plus --max-payload: of a Produce, and of an expanded batch; clients send 1 MB
KAFKA_BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
#: five times the default of librdkafka
KAFKA_BATCH_RECORDS_MAX: Final = 50_000
#: memory of the batches that a broker is storing; further producers retry
KAFKA_BATCHES_BYTES_MAX: Final = 128 * 1024 * 1024
#: more would hardly fit into the headers of a message
KAFKA_RECORD_HEADERS_MAX: Final = 1000
# of a batch, before it yields to other clients
KAFKA_STEP_RECORDS: Final = internal_bound("kafka_step_records", 500)
#: a mailbox knows the next sequence of a silent producer; same as Kafka
KAFKA_PRODUCER_KEPT_S: Final = 86_400
#: batches wait for a missing one; clients repeat a request after 30 s, and give up after 120 s
KAFKA_GAP_S: Final = 60.0
# whose beginning a broker knows, about 300 B each; a forgotten one lasts longer
KAFKA_GAPS_MAX: Final = 16_384
# the same before authentication: the longest access token, as in CONNECT
KAFKA_LOGIN_BYTES_MAX: Final = CONNECT_BYTES_MAX
# from the connect until the client has authenticated, which takes four round trips with TLS
KAFKA_LOGIN_S: Final = 10.0
#: the broker closes a silent connection; same as Kafka, and clients connect again
KAFKA_IDLE_S: Final = 600.0
# for one request or reply on the network; a full reply then needs 70 kB/s
KAFKA_TRANSFER_S: Final = 60.0
# of the memory: requests and replies of all connections; above it, the largest one is closed
KAFKA_MEMORY_SHARE: Final = 0.05
# of a Fetch without new messages; during it, the broker does not notice that the client has gone
KAFKA_WAIT_MS_MAX: Final = 5000
#: mailboxes that a list of topics reads at a time, about 1 MB; the list has all of them
KAFKA_TOPICS_LISTED_MAX: Final = 10_000
# the first member of a group waits for others; kafka-python asks for its topics after 0.1 s
KAFKA_FIRST_JOIN_S: Final = 0.5
#: with a shorter one, a pause of the client ends its membership in the group
KAFKA_SESSION_S_MIN: Final = 1.0
#: same as Kafka
KAFKA_SESSION_S_MAX: Final = 1800.0
#: of all groups that a broker coordinates
KAFKA_MEMBERS_MAX: Final = 4096
# clients use one; a lost reply can leave a second one behind
KAFKA_MEMBERS_PER_CONNECTION_MAX: Final = 8
# the topics of a member: 200 long names; the leader of the group gets those of all
KAFKA_MEMBER_BYTES_MAX: Final = 32 * 1024
#: groups with committed offsets: 256,000 in all slots
KAFKA_GROUPS_PER_SLOT_MAX: Final = 1000
#: the same of one user, with access control
KAFKA_GROUPS_PER_USER_MAX: Final = 100
#: four times the partitions of the audit log; each is a row of about 100 B
KAFKA_OFFSETS_PER_GROUP_MAX: Final = 1000
# same as Kafka; a text of the client, which most leave empty
KAFKA_OFFSET_METADATA_BYTES_MAX: Final = 4096
#: after the last use of the group; same as Kafka
KAFKA_OFFSETS_KEPT_DAYS: Final = 7
#: no offsets expire this long after a start: groups could not use them during the outage
KAFKA_OFFSETS_GRACE_S: Final = 3600

# --- HTTP -----------------------------------------------------------------------------------------
#: of one broker; a further one replaces the one that has been idle longest
HTTP_CONNECTIONS_MAX: Final = 2048
#: open requests and streams of one broker; the other connections can get the status 429
HTTP_REQUESTS_MAX: Final = 1536
#: for headers, a body, a wait or a reply; as in nginx, and above the 60 s of many load balancers
HTTP_IDLE_S: Final = 75.0
# headers that may arrive slowly: those of a message, and the longest access token
HTTP_HEAD_BYTES_MAX: Final = 56 * 1024
# of the memory: bodies and replies of all requests; above it, large ones are refused
HTTP_MEMORY_SHARE: Final = 0.05
# a silent stream gets a comment, so that proxies keep it; as the HTML standard advises
HTTP_HEARTBEAT_MS: Final = 15_000

# --- Gateway for A2A clients ----------------------------------------------------------------------
#: a further client gets the status 503; below the broker's limit for logins of one network
A2A_CONNECTIONS_MAX: Final = 1000
# for the header of a request, so that idle clients cannot use all connections
A2A_HEADER_TIMEOUT_S: Final = 30.0
# for the body, which has the default maximum size of a payload
A2A_BODY_TIMEOUT_S: Final = 30.0
#: a SendMessage returns the unfinished task after this time; most HTTP clients stop earlier
A2A_WAIT_S_MAX: Final = 300.0
#: a stream ends, and the client subscribes again; so withdrawn credentials lose their effect
A2A_STREAM_S_MAX: Final = 3600.0
# the gateway asks the broker again whether the credentials of a caller are valid
A2A_CALLER_S: Final = 60.0
# callers that it remembers, about 200 B each
A2A_CALLERS_MAX: Final = 10_000
#: configurations for push notifications of one task; each causes a request for each event
A2A_PUSH_CONFIGS_MAX: Final = 10
# of one, with its credentials; most HTTP servers accept no longer header
A2A_PUSH_CONFIG_BYTES_MAX: Final = 8192
# configurations whose events a gateway awaits for one agent at the same time; others alternate
A2A_PUSH_ACTIVE_MAX: Final = 500
#: a receiver that fails for this time gets no more notifications of the task
A2A_PUSH_RETRY_S: Final = 86_400.0
#: of the id of a context, which is a part of an address; a UUID has 36
A2A_CONTEXT_BYTES_MAX: Final = 64
