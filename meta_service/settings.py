"""Every setting of a meta node, and the syntax of member addresses.

mq9/common/config/settings.py reads the settings. The names of the environment variables begin with
MQ9_META_.
"""

import dataclasses
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from mq9.common.config import limits
from mq9.common.config.settings import (
    WILDCARDS,
    Ranges,
    check_alternates,
    host_port,
    is_local,
    load,
    require,
    setting,
)
from mq9.common.files.text_files import without_line_break
from mq9.common.net.rotation import has_alternate
from mq9.errors import error

ENV_PREFIX: Final = "MQ9_META_"
API_PORT: Final = 9323
RAFT_PORT: Final = 9423
MONITOR_PORT: Final = 8322


@dataclass(frozen=True, slots=True, kw_only=True)
class MetaSettings:
    """The settings of `python -m meta_service`. Times are in seconds, sizes in bytes."""

    node: str = setting("meta1", "Name of this node, one of --members.")
    members: str = setting(
        "",
        "All nodes, the same on each: name=host[:raft port[:API port]], comma-separated; 1, 3 or "
        "5. Empty: this node alone.",
    )
    join: bool = setting(
        False, "Never create a cluster: wait for `mq9 cluster meta add`. Needs no --members."
    )
    cluster: str = setting("mq9", "Name of the cluster; nodes with another name are rejected.")
    zone: str = setting("", "Failure domain of this node. An alert fires if one has most nodes.")
    host: str = setting(
        "127.0.0.1", "Address of the API (gRPC). Except on localhost, it needs --token or TLS."
    )
    port: int = setting(API_PORT, "Port of the API; 0: any free port, which the ready line names.")
    raft_host: str = setting(
        "127.0.0.1", "Address for the other nodes. Except on localhost, it needs --secret or TLS."
    )
    raft_port: int = setting(
        RAFT_PORT, "Port for the other nodes; 0: any free port (only for a single node)."
    )
    monitor_host: str = setting(
        "127.0.0.1", "Address of the monitoring pages. They need no password."
    )
    monitor_port: int = setting(
        MONITOR_PORT, "Port of the monitoring pages (HTTP); 0: any free port, -1: off."
    )
    monitor_allowed_hosts: str = setting(
        "",
        "Host names in URLs of the monitoring pages, comma-separated. IP addresses, localhost "
        "and --monitor-host always work.",
    )
    data_dir: str = setting(
        "./mq9-meta", "Directory of the Raft log and the state; created if missing."
    )
    allow_network_disk: bool = setting(
        False, "Accept a --data-dir on a network file system, which can corrupt the data."
    )
    secret: str = setting(
        "",
        "Secret that all nodes share to authenticate each other. Use MQ9_META_SECRET instead.",
        secret=True,
    )
    secret_alternate: str = setting(
        "",
        "Also accepted while you rotate --secret. Use MQ9_META_SECRET_ALTERNATE instead.",
        secret=True,
    )
    token: str = setting(
        "",
        "Token that brokers and tools must send to the API. Use MQ9_META_TOKEN instead.",
        secret=True,
    )
    token_alternate: str = setting(
        "",
        "Also accepted while you rotate --token. Use MQ9_META_TOKEN_ALTERNATE instead.",
        secret=True,
    )
    tls_cert: str = setting(
        "", "Certificate (PEM) of this node, for API and Raft; must name its host. Turns TLS on."
    )
    tls_key: str = setting("", "Private key (PEM) of --tls-cert.")
    tls_ca: str = setting(
        "", "CA certificates (PEM) for verifying nodes and API clients. Needed with --tls-cert."
    )
    slots: int = setting(limits.SLOTS, "Number of slots in a new cluster; it can never change.")
    replication_factor: int = setting(3, "Replicas per slot in a new cluster.")
    min_in_sync: int = setting(2, "In-sync replicas that a write needs in a new cluster.")
    raise_replication: bool = setting(
        False,
        "Raise these two numbers in an existing cluster too, as soon as it has enough brokers. "
        "They never fall.",
    )
    replication_factor_max: int = setting(
        0, "With --raise-replication: add a replica for each new broker, up to this limit; 0: off."
    )
    min_in_sync_max: int = setting(
        0, "With --raise-replication: --min-in-sync at --replication-factor-max replicas."
    )
    rebuild_after_s: int = setting(
        -1,
        "Rebuild the replicas of a broker that is missing for so long; 0: never. -1: as set by "
        f"`mq9 cluster rebuild-after`, and {limits.REBUILD_AFTER_S} in a new cluster.",
    )
    heartbeat_s: float = setting(0.5, "Broker heartbeat interval.")
    lease_s: float = setting(
        2.5, "How long a broker may serve after sending its last acknowledged heartbeat."
    )
    session_s: float = setting(
        4.0, "Time after the last heartbeat when a broker is fenced. At least 1.5 x --lease-s."
    )
    raft_heartbeat_s: float = setting(0.05, "Raft heartbeat interval.")
    election_min_s: float = setting(
        0.3, "Minimum Raft election timeout; over 3 x --raft-heartbeat-s."
    )
    election_max_s: float = setting(0.6, "Maximum Raft election timeout.")
    peer_wait_s: float = setting(
        10.0, "How long a restarted majority waits for the other nodes to compare logs."
    )
    barrier_s: float = setting(0.2, "Interval at which the leader proves that it still leads.")
    log_entries_max: int = setting(
        limits.META_LOG_ENTRIES_MAX, "Raft log entries above which the log is compacted."
    )
    log_entries_kept: int = setting(
        limits.META_LOG_ENTRIES_KEPT, "Applied entries kept for lagging nodes."
    )
    disk_reserve: int = setting(
        64 * 1024 * 1024, "Free disk space below which offsets of groups are not stored."
    )
    log_level: str = setting(
        "info", "debug, info, warning or error.", choices=("debug", "info", "warning", "error")
    )
    log_format: str = setting("text", "text or json, one line per event.", choices=("text", "json"))


FIELDS: dict[str, dataclasses.Field[Any]] = {
    field.name: field for field in dataclasses.fields(MetaSettings)
}
_RANGES: Ranges = {
    "port": (0, 65_535),
    "raft_port": (0, 65_535),
    "monitor_port": (-1, 65_535),
    "slots": (1, limits.META_SLOTS_MAX),
    "replication_factor": (1, 16),
    "min_in_sync": (1, 16),
    "replication_factor_max": (0, 16),
    "rebuild_after_s": (-1, limits.REBUILD_AFTER_S_MAX),
    "heartbeat_s": (0.01, 3600),
    "peer_wait_s": (0, 86_400),
    "barrier_s": (0.01, 60),
    "raft_heartbeat_s": (0.005, 10),
    "log_entries_max": (100, 10_000_000),
    "log_entries_kept": (10, 10_000_000),
}


def resolve(flags: Mapping[str, Any], environ: Mapping[str, str], config: str = "") -> MetaSettings:
    """Load and check the settings of a meta node: see `mq9.common.config.settings.load`."""
    settings = load(MetaSettings, ENV_PREFIX, _RANGES, flags, environ, config)
    # The secret keeps its line break: all nodes read the same text, and older nodes use all of it.
    settings = dataclasses.replace(settings, token=without_line_break(settings.token))
    check_alternates(settings, ENV_PREFIX, "secret", "token")
    tls = (settings.tls_cert, settings.tls_key, settings.tls_ca)
    session_s_min = max(1.5 * settings.lease_s, settings.lease_s + 4 * settings.barrier_s)
    require(
        {
            "--session-s must be at least 1.5 x --lease-s, and --lease-s + 4 x --barrier-s": (
                settings.session_s >= session_s_min
            ),
            "--lease-s must be over 2 x --heartbeat-s": settings.lease_s > 2 * settings.heartbeat_s,
            "--election-min-s must be over 3 x --raft-heartbeat-s": (
                settings.election_min_s > 3 * settings.raft_heartbeat_s
            ),
            "--election-max-s must be over --election-min-s": (
                settings.election_max_s > settings.election_min_s
            ),
            "--min-in-sync must not be over --replication-factor": (
                settings.min_in_sync <= settings.replication_factor
            ),
            "--min-in-sync-max must not be over --replication-factor-max": (
                settings.min_in_sync_max <= settings.replication_factor_max
            ),
            "--log-entries-kept must be at most half of --log-entries-max": (
                settings.log_entries_kept * 2 <= settings.log_entries_max
            ),
            "--tls-cert, --tls-key and --tls-ca go together": all(tls) or not any(tls),
            f"the API on {settings.host} needs --token or --tls-cert": (
                bool(settings.token or settings.tls_cert) or is_local(settings.host)
            ),
            f"the Raft port on {settings.raft_host} needs --secret or --tls-cert": (
                bool(settings.secret or settings.tls_cert) or is_local(settings.raft_host)
            ),
        }
    )
    parse_members(settings)
    return settings


def alternate_secrets(settings: MetaSettings) -> tuple[bytes, ...]:
    """The keys for --secret-alternate on Raft connections; none if it is not set.

    A peer uses its --secret as the key, with the line break if that came from a file. The
    alternate must match however the operator has copied it, so there is a key for each line end.
    """
    if not has_alternate(settings.secret_alternate):
        return ()
    text = without_line_break(settings.secret_alternate)
    spellings = {settings.secret_alternate, text, f"{text}\n", f"{text}\r\n"}
    return tuple(each.encode() for each in spellings)


@dataclass(frozen=True, slots=True)
class Member:
    """Where a node listens."""

    host: str
    raft_port: int
    api_port: int

    @property
    def api_address(self) -> str:
        return host_port(self.host, self.api_port)

    @property
    def can_be_dialled(self) -> bool:
        """Whether another node can dial this address.

        Only a listener can use all interfaces, or any free port.
        """
        return self.host not in WILDCARDS and self.raft_port > 0 and self.api_port > 0

    def __str__(self) -> str:
        return f"{host_port(self.host, self.raft_port)}:{self.api_port}"


def parse_members(settings: MetaSettings) -> dict[str, Member]:
    """Return all nodes by name, this one included. Raises INVALID_REQUEST."""
    if not settings.members:
        return {settings.node: Member(settings.host, settings.raft_port, settings.port)}
    members = parse_nodes(settings.members.split(","), "--members: ")
    has_valid_size = settings.join or len(members) in {1, 3, 5}
    require(
        {
            f"--members does not name this node, {settings.node}": settings.node in members,
            f"--members names {len(members)} nodes; it must be 1, 3 or 5": has_valid_size,
        }
    )
    check_addresses_differ(members, "--members: ")
    return members


def parse_nodes(texts: Iterable[str], error_prefix: str = "") -> dict[str, Member]:
    """Parse texts of the form name=host[:raft port[:API port]]. Raises INVALID_REQUEST."""
    members: dict[str, Member] = {}
    for part in texts:
        name, _, address = part.strip().partition("=")
        member = _parse_address(address)
        if not name or member is None or name in members:
            reason = (
                f"{error_prefix}{part.strip()!r} is not name=host[:raft port[:API port]], "
                "or the name occurs twice"
            )
            raise error("INVALID_REQUEST", reason=reason)
        members[name] = member
    return members


def _parse_address(address: str) -> Member | None:
    """Parse host[:raft port[:API port]]. Return None if the text has another form."""
    host, ports = _split_host(address)
    if not host or len(ports) > 2:
        return None
    try:
        raft_port = int(ports[0]) if ports else RAFT_PORT
        api_port = int(ports[1]) if len(ports) == 2 else API_PORT
    except ValueError:
        return None
    if not (0 < raft_port < 65_536 and 0 < api_port < 65_536):
        return None
    return Member(host, raft_port, api_port)


def check_addresses_differ(members: Mapping[str, Member], error_prefix: str = "") -> None:
    """Raises INVALID_REQUEST if two names have the same Raft address."""
    names_by_address: dict[str, str] = {}
    for name, member in members.items():
        address = host_port(member.host.lower(), member.raft_port)
        first_name = names_by_address.setdefault(address, name)
        if first_name != name:
            reason = f"{error_prefix}{first_name} and {name} have the same address, {address}"
            raise error("INVALID_REQUEST", reason=reason)


def _split_host(address: str) -> tuple[str, list[str]]:
    """Return the host and the ports. An IPv6 address is in brackets."""
    if address.startswith("["):
        host, _, rest = address[1:].partition("]")
        return host, [port for port in rest.split(":") if port]
    host, *ports = address.split(":")
    return host, ports
