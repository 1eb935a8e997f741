"""The rows of agents on disk and their keys.

    AGENT  agent key                      the current registration
    AGENT  agent key | 00 'H'             the owner of the name while the agent is stopped
    AGENT  agent key | 00 'I' | place     an instance, if the agent has several
    AGENT  agent key | 00 'L'             its leases, and whether it runs, if it sends heartbeats
    AGENT  agent key | 00 'R'             the last changed REPORT since the registration, if any
    AGENT  agent key | 00 'V' | revision  previous registrations, the newest VERSIONS_KEPT
    AGENT  agent key | 00 'X'             its exclusion from routing, also without an agent
    AGENT_VECTOR  agent key               vectors of at most two models; in a large registry, terms

An agent name contains no zero byte. Therefore all rows of an agent follow its registration and
precede those of the next agent. The values are msgpack arrays with the checksum of
`storage/records.py`. New fields at the end need no new format version.
"""

import struct
from typing import Final
from zlib import crc32

import msgspec

from broker_node.storage.records import verified_payload, with_checksum
from mq9.errors import error

VERSIONS_KEPT: Final = 8  # previous registrations that a client can select by version

ACTIVE: Final = "active"
DEPRECATED: Final = "deprecated"
REVOKED: Final = "revoked"
EXCLUDED: Final = "excluded"  # a kind of `Exclusion`, and no state
STATES: Final = (ACTIVE, DEPRECATED, REVOKED)

# begins the last of `signing_keys` if a signature is from a key that the broker did not have
UNKNOWN_KEY: Final = "?"


_VERSION: Final = b"\0V"
_INSTANCE: Final = b"\0I"
_U32: Final = struct.Struct(">I")
_U64: Final = struct.Struct(">Q")


class Registration(msgspec.Struct, array_like=True, frozen=True):
    """One accepted REGISTER.

    Times are milliseconds since 1970; durations are 0 if the client sent none. `revision` counts
    the different bodies of the agent from 1. `label` is the version that the author of the agent
    gives. `body` is the registered JSON object.
    """

    name: str
    mailbox: str
    mailbox_uri: str
    revision: int
    label: str
    created_ms: int
    updated_ms: int
    ttl_s: int
    heartbeat_s: int
    state: str
    status: str
    tags: tuple[str, ...]
    body: bytes
    # of the owner token in the mailbox address; empty: every client may change the agent
    owner_hash: bytes = b""
    account: str = ""  # whose quotas apply if the broker creates the mailbox
    may_create: bool = True  # whether the client was allowed to create the mailbox
    # grows with the time at which the agent got this mailbox, see `order_at`; 0: when it was
    # created
    mailbox_order: int = 0
    # thumbprints of the keys whose signatures cover the registration
    signing_keys: tuple[str, ...] = ()
    restricted: bytes = b""  # the JSON of `restricted_fields`, which are not in `body`
    # `mailbox_order` of the first registration of this owner; 0: this one is the first
    name_order: int = 0
    tenant_prefix: str = ""  # that the broker has added to the name
    # `created_ms` of the first run, if the agent has returned while routing had its card; else 0.
    known_since_ms: int = 0
    is_temporary: bool = False  # routing forgets the card when the agent stops

    @property
    def size_bytes(self) -> int:
        """The size of what the client has registered."""
        return len(self.body) + len(self.restricted)


class Report(msgspec.Struct, array_like=True, frozen=True):
    """The last REPORT of an agent.

    `ttl_s` and `heartbeat_s` are those of the registration if the REPORT has none.
    """

    last_seen_ms: int
    ttl_s: int
    heartbeat_s: int
    state: str
    status: str
    body: bytes
    is_stopped: bool = False  # the last instance has unregistered; see `Agent.is_stopped`
    keeps_state: bool = False  # of a stopped agent: its next start has this state too
    has_expired: bool = False  # see expired_cards.py


class Hold(msgspec.Struct, array_like=True, frozen=True):
    """The name of a stopped agent; see held_names.py.

    The first fields are those of its last registration.
    """

    name: str
    mailbox: str
    owner_hash: bytes
    account: str
    order: int  # `name_order`
    since_ms: int
    has_lasting_token: bool  # the next start of the agent has the same owner token


class InstanceRow(msgspec.Struct, array_like=True, frozen=True):
    """One of several instances of an agent; see roster.py."""

    id: str
    place: int
    # with the status and the intervals of its last report; None: it has lapsed
    card: Registration | None


class PulseRow(msgspec.Struct, array_like=True, frozen=True):
    """What the next leader must know of the heartbeats of an agent; see pulses.py."""

    leases: dict[str, bytes]  # their keys, by instance
    last_seen_ms: int = 0  # 0: it is running, and only the memory of the leader has the time
    resumed_ms: int = 0
    interval_ms: int = 0  # of a silent agent: `Pulse.learned_interval_ms`


class Exclusion(msgspec.Struct, array_like=True, frozen=True):
    """A decision about a name that outlasts its agent; see exclusions.py."""

    name: str
    kind: str  # EXCLUDED or REVOKED
    user: str  # who has decided; empty without access control
    account: str  # whose share of the rows it takes
    successor: str = ""  # the agent that gets its routed work


exclusion_decoder: Final = msgspec.msgpack.Decoder(Exclusion)
pulse_decoder: Final = msgspec.msgpack.Decoder(PulseRow)
instance_decoder: Final = msgspec.msgpack.Decoder(InstanceRow)
hold_decoder: Final = msgspec.msgpack.Decoder(Hold)
registration_decoder: Final = msgspec.msgpack.Decoder(Registration)
report_decoder: Final = msgspec.msgpack.Decoder(Report)
_encoder: Final = msgspec.msgpack.Encoder()


def checksum_of(body: bytes, tenant_prefix: str) -> int:
    """Distinguishes the searchable texts of the registrations of one agent."""
    return crc32(body, crc32(tenant_prefix.encode()))


def exclusion_key(agent: bytes) -> bytes:
    """Return the key of an `Exclusion`. `agent` is the key of the agent."""
    return agent + b"\0X"


def hold_key(agent: bytes) -> bytes:
    """Return the key of a `Hold`. `agent` is the key of the agent."""
    return agent + b"\0H"


def instance_key(agent: bytes, place: int) -> bytes:
    """Return the key of an `InstanceRow`."""
    return instance_prefix(agent) + _U64.pack(place)


def instance_prefix(agent: bytes) -> bytes:
    """Return the beginning of the keys of all instances."""
    return agent + _INSTANCE


def pulse_key(agent: bytes) -> bytes:
    """Return the key of a `PulseRow`."""
    return agent + b"\0L"


def report_key(agent: bytes) -> bytes:
    """Return the key of the last report. `agent` is the key of the agent."""
    return agent + b"\0R"


def version_key(agent: bytes, revision: int) -> bytes:
    """Return the key of a previous registration."""
    return agent + _VERSION + _U32.pack(revision)


def version_range(agent: bytes) -> tuple[bytes, bytes]:
    """Return the range (start, stop) of the keys of previous registrations."""
    return agent + _VERSION, agent + _VERSION + b"\xff\xff\xff\xff\xff"


def is_registration(key: bytes) -> bool:
    """Return whether the AGENT row with this key is a current registration."""
    return b"\0" not in key[2:]  # the slot in front of the name may contain zero bytes


def pack(key: bytes, record: msgspec.Struct) -> bytes:
    """Return the value of a row, with its checksum."""
    return with_checksum(key, _encoder.encode(record))


def decode[Record](decoder: msgspec.msgpack.Decoder[Record], key: bytes, value: bytes) -> Record:
    """Return the record in the value of a row. Raises DATA_DAMAGED."""
    try:
        return decoder.decode(verified_payload(key, value))
    except msgspec.MsgspecError as failure:
        raise error("DATA_DAMAGED", reason=f"agent record {key.hex()}: {failure}") from failure
