"""What the core exports.

A protocol or a feature imports the core only from this package (docs/design/core.md#extensions).

    core              for all extensions
    core.listeners    sockets, TLS and login, for a protocol with a port of its own
    core.cluster      the parts of a cluster. It loads gRPC, so import it for types, or when the
                      broker joins a cluster
    core.streams      only for JetStream, which writes the rows of its messages itself

Before you add a name, look for an operation that the core or `Port` could offer in its place.
tests/tidy/test_imports.py rejects each other import, and each name that no extension uses.
"""

from broker_node.access.control import AccessControl, ClientAccess, Need
from broker_node.access.guards import GuardTicket
from broker_node.access.operator_logins import identity_for_relay
from broker_node.access.rules.identities import API_KEY_PREFIX, PendingLogin
from broker_node.access.rules.policy import ANONYMOUS, OPERATOR
from broker_node.access.rules.principal import (
    NO_ACCOUNT,
    NO_ACTOR,
    Actor,
    Author,
    Identity,
    Principal,
)
from broker_node.access.searches import SearchTicket
from broker_node.access.stops import Activity
from broker_node.base.callbacks import Done, ignore_result
from broker_node.base.coroutines import ExpectedError, Runner, gather, spawn, wait
from broker_node.base.cron import Cron, parse_cron, parse_zone
from broker_node.base.dialect import Dialect
from broker_node.base.holdings import holds
from broker_node.base.line import Line
from broker_node.base.loop_hooks import Cancellable, LoopHooks
from broker_node.base.scans import Fail, Scan, ScanQueue
from broker_node.base.steps import StepQueue
from broker_node.base.subjects import (
    COMMAND_PREFIX,
    FROM_PEER,
    INBOX_PREFIX,
    JS_ACK_PREFIX,
    SEND_PREFIX,
    STREAM_PREFIX,
)
from broker_node.base.timers import RUN_MAX, Timer, TimerHeap
from broker_node.clients.base_session import AnySession
from broker_node.clients.session import Session
from broker_node.clients.tenant_subjects import space_of
from broker_node.cluster.extension import ClusterExtension
from broker_node.commands.content import screen_reason, screen_value
from broker_node.commands.feeds import FeedFetch
from broker_node.commands.forwardable import NO_SLOT, InternalRequest
from broker_node.commands.handlers.agent_discover import handle as discover_here
from broker_node.commands.names import resolve as resolve_name
from broker_node.commands.quarantine import admit_or_hold, admit_then
from broker_node.commands.request import Broker as CommandHost
from broker_node.commands.request import (
    Command,
    Effect,
    Permission,
    Repeat,
    Request,
    Route,
    Scope,
    id_in,
    id_owner,
)
from broker_node.commands.send_items import headers_block, item_payload
from broker_node.commands.sends import admit_with_objects
from broker_node.commands.table import Commands
from broker_node.commands.table import resolve as find_route
from broker_node.commands.tenants import Tenant
from broker_node.commands.visibility import may_find, only_recipients, visibility_of
from broker_node.dispatch.broker import Broker
from broker_node.dispatch.extension import Extension, KeyRules, SlotChange
from broker_node.dispatch.port import (
    ClientPort,
    MailboxReader,
    Port,
    Replied,
    Result,
    Sent,
    failure_in,
    store_publication,
)
from broker_node.mailbox.audit_log import AuditEvent, SlotAudit, trace_id_in
from broker_node.mailbox.audit_log import name_of as audited_name
from broker_node.mailbox.context.entries import NewEntry, RemoteHistory
from broker_node.mailbox.context.screening import screen_context
from broker_node.mailbox.eviction_log import Evicted
from broker_node.mailbox.listing import MailboxFilter
from broker_node.mailbox.listing import Page as ListPage
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import (
    EMPTY_STATE,
    FOREVER,
    HIDDEN_PREFIX,
    INTERNAL_PREFIX,
    NEVER_MS,
    UNTIL_ACKED,
    Definition,
    Mailbox,
    StorageBackend,
    TaskOpening,
    Transfer,
)
from broker_node.mailbox.operations.dead_letters import MOVES
from broker_node.mailbox.operations.sends import AtomicSends
from broker_node.mailbox.quota_use import ResourceUse
from broker_node.mailbox.reading.ack_processor import Outcome
from broker_node.mailbox.reading.taker import MAX_DELIVER
from broker_node.mailbox.reports.waiting import Obstacle
from broker_node.mailbox.staged_rows import read_row, stage_rows
from broker_node.mailbox.state.approvals import BY_PEER, BY_TASK_TOKEN, marked
from broker_node.mailbox.state.delivery import Delivery
from broker_node.mailbox.state.fetch_request import ALL_TIERS, FROM_ID, FetchParams
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.tasks.copies import begin_sweep
from broker_node.mailbox.tasks.labels import identity_of
from broker_node.mailbox.tasks.new_questions import (
    NewQuestion,
    has_new_questions,
    mark_announced,
    next_new_question,
)
from broker_node.mailbox.tasks.notes import (
    Cancel,
    Dismiss,
    DropCopies,
    Erase,
    Lost,
    Probe,
    Report,
    decode_note,
)
from broker_node.mailbox.tasks.tree import Node
from broker_node.mailbox.writing.admission import (
    ALL_USES,
    BROKER,
    CLIENT,
    DEAD_LETTER,
    SESSION_COPY,
    NewMessage,
    Offer,
    Origin,
    Refusal,
    admit,
    copy_for_session,
    foreign_header,
    invalid_header,
    prepare,
    stored_options,
)
from broker_node.mailbox.writing.screening import find as find_in_offers
from broker_node.mailbox.writing.screening import search_ahead
from broker_node.mailbox.writing.writer import DELAYED_ID, MessageWriter, stage_plain
from broker_node.monitor.pages import Page, Query, Server
from broker_node.monitor.pages import name_of as broker_name
from broker_node.monitor.server_extension import (
    JoinedPage,
    Measure,
    ServerExtension,
    ServerHost,
    url_address,
)
from broker_node.partitions.group_queue import GroupQueue
from broker_node.partitions.partition import Partition
from broker_node.partitions.partition_part import PartitionPart
from broker_node.partitions.tenant_state import (
    OwningTenant,
    TenantItem,
    TenantItems,
    owned_mailboxes,
    slots_of,
)
from broker_node.partitions.waiting_work import NO_GROUP, Progress, WaitingWork, find_work
from broker_node.policy.checks import SEALED_START, is_sealed_value
from broker_node.pubsub.client import Client, ReplyToBurst
from broker_node.pubsub.profile import LIVE_START
from broker_node.pubsub.publisher import OBSERVED_BYTES, Confirmation, PublishOptions
from broker_node.pubsub.router import CoreRouter
from broker_node.pubsub.sublist import NO_MATCH, Match, Sublist, Subscription, without_wildcards
from broker_node.registry.agents import UNAVAILABLE, Agent
from broker_node.registry.flatten import card_of, parse_object
from broker_node.registry.replies import REPLY_BYTES_MAX
from broker_node.registry.requests import parse_discover
from broker_node.registry.visibility import Rule
from broker_node.storage.interface import Row, Table
from broker_node.storage.layout import (
    SEQUENCE_BITS,
    TIERS,
    ExpiryKind,
    StepRow,
    mailbox_id,
    mailbox_range,
    message_key,
    pack_u64,
    shard_range,
    slot_of,
    slot_range,
    step_key,
    tier_range,
    unpack_u64,
)
from broker_node.storage.records import (
    MessageMetadata,
    message_size,
    unpack_message,
    unpack_metadata,
    verified_payload,
    with_checksum,
)

__all__ = [  # noqa: RUF022  # by topic
    # How an extension attaches
    "Broker",
    "ClusterExtension",
    "Extension",
    "JoinedPage",
    "KeyRules",
    "Measure",
    "TenantItem",
    "OwningTenant",
    "Page",
    "Partition",
    "PartitionPart",
    "Query",
    "Server",
    "ServerExtension",
    "ServerHost",
    "SlotChange",
    "TenantItems",
    "broker_name",
    "holds",
    "owned_mailboxes",
    "slots_of",
    "url_address",
    # Work for a client, with its rights
    "AccessControl",
    "ANONYMOUS",
    "API_KEY_PREFIX",
    "NO_ACCOUNT",
    "NO_ACTOR",
    "OPERATOR",
    "Actor",
    "Author",
    "Identity",
    "PendingLogin",
    "Principal",
    "SEALED_START",
    "is_sealed_value",
    "Activity",
    "AnySession",
    "Client",
    "ClientAccess",
    "ClientPort",
    "FeedFetch",
    "ListPage",
    "Need",
    "Outcome",
    "Port",
    "MailboxReader",
    "Replied",
    "ReplyToBurst",
    "Result",
    "MailboxFilter",
    "Sent",
    "Session",
    "Tenant",
    "failure_in",
    "resolve_name",
    "space_of",
    "store_publication",
    # Commands of an extension, and requests between brokers
    "Command",
    "CommandHost",
    "Commands",
    "Dialect",
    "InternalRequest",
    "NO_SLOT",
    "Permission",
    "Repeat",
    "Effect",
    "Request",
    "Route",
    "Scope",
    "find_route",
    "headers_block",
    "id_in",
    "id_owner",
    "item_payload",
    # The entrance of a message
    "ALL_USES",
    "BROKER",
    "CLIENT",
    "DEAD_LETTER",
    "NewMessage",
    "GuardTicket",
    "Offer",
    "Origin",
    "Refusal",
    "SESSION_COPY",
    "admit",
    "admit_or_hold",
    "admit_then",
    "copy_for_session",
    "find_in_offers",
    "search_ahead",
    "SearchTicket",
    "identity_for_relay",
    "foreign_header",
    "invalid_header",
    "prepare",
    "stored_options",
    # Tasks and conversations that span clusters
    "Cancel",
    "Dismiss",
    "DropCopies",
    "Erase",
    "Lost",
    "NewEntry",
    "NewQuestion",
    "BY_PEER",
    "BY_TASK_TOKEN",
    "Node",
    "Probe",
    "RemoteHistory",
    "Report",
    "Task",
    "TaskOpening",
    "has_new_questions",
    "mark_announced",
    "marked",
    "next_new_question",
    "admit_with_objects",
    "begin_sweep",
    "decode_note",
    "identity_of",
    "screen_context",
    "screen_reason",
    "screen_value",
    # Subjects and subscriptions
    "COMMAND_PREFIX",
    "Confirmation",
    "CoreRouter",
    "FROM_PEER",
    "INBOX_PREFIX",
    "JS_ACK_PREFIX",
    "LIVE_START",
    "Match",
    "NO_MATCH",
    "SEND_PREFIX",
    "STREAM_PREFIX",
    "Sublist",
    "Subscription",
    "OBSERVED_BYTES",
    "PublishOptions",
    "without_wildcards",
    # Agents
    "Agent",
    "REPLY_BYTES_MAX",
    "Rule",
    "UNAVAILABLE",
    "card_of",
    "discover_here",
    "may_find",
    "only_recipients",
    "parse_discover",
    "parse_object",
    "visibility_of",
    # Callbacks, coroutines and time
    "Cancellable",
    "Cron",
    "Done",
    "ExpectedError",
    "Fail",
    "Line",
    "LoopHooks",
    "RUN_MAX",
    "Runner",
    "Scan",
    "ScanQueue",
    "StepQueue",
    "Timer",
    "TimerHeap",
    "gather",
    "ignore_result",
    "parse_cron",
    "parse_zone",
    "spawn",
    "wait",
    # Rows of an extension
    "ExpiryKind",
    "MessageMetadata",
    "Row",
    "SEQUENCE_BITS",
    "StepRow",
    "TIERS",
    "Table",
    "mailbox_id",
    "mailbox_range",
    "message_key",
    "message_size",
    "pack_u64",
    "read_row",
    "with_checksum",
    "shard_range",
    "slot_of",
    "slot_range",
    "stage_rows",
    "step_key",
    "tier_range",
    "unpack_metadata",
    "unpack_message",
    "unpack_u64",
    "verified_payload",
    # Mailboxes at their leader, and their audit log
    "ALL_TIERS",
    "AuditEvent",
    "DELAYED_ID",
    "Definition",
    "Delivery",
    "EMPTY_STATE",
    "FOREVER",
    "FROM_ID",
    "FetchParams",
    "Group",
    "GroupQueue",
    "INTERNAL_PREFIX",
    "MAX_DELIVER",
    "MOVES",
    "Mailbox",
    "Mailboxes",
    "Evicted",
    "MessageWriter",
    "NEVER_MS",
    "NO_GROUP",
    "Obstacle",
    "Progress",
    "HIDDEN_PREFIX",
    "AtomicSends",
    "SlotAudit",
    "StorageBackend",
    "Transfer",
    "UNTIL_ACKED",
    "ResourceUse",
    "WaitingWork",
    "audited_name",
    "find_work",
    "stage_plain",
    "trace_id_in",
]
