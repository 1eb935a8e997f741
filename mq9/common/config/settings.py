"""Settings: how a program reads them, and every setting of the broker.

Each program has one frozen dataclass of settings. A field carries its default and its description;
the flag, the environment variable and the key in the settings file have the name of the field.
`--help`, the tables in docs/ and the schema of the Helm chart are generated from the fields. The
settings of a meta node are in meta_service/settings.py.
"""

import dataclasses
import ipaddress
import tomllib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import combinations
from os import PathLike, fspath
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

from mq9.common.config import limits
from mq9.common.config.listeners import FOR_CLIENTS, LISTENERS
from mq9.common.config.peers import parse_peers
from mq9.common.files import access_notes
from mq9.common.files.text_files import lines_of, read_text, without_line_break
from mq9.common.net.networks import parse_networks
from mq9.common.net.rotation import has_alternate
from mq9.common.process.service_links import is_service_link
from mq9.errors import error

# for --client-advertise none; brokers name no host in .invalid to their clients
NO_ADDRESS: Final = "none.invalid:4222"
# the smallest and the largest value of a number, by the name of the setting
Ranges = Mapping[str, tuple[float, float]]
RANGE_DEFAULT: Final = (0, 1 << 62)  # times and sizes are never negative


# --- Reading settings -----------------------------------------------------------------------------


def setting(default: Any, doc: str, *, secret: bool = False, choices: tuple[str, ...] = ()) -> Any:
    """A field of a settings class. The type of the default is the type of the setting."""
    return dataclasses.field(
        default=default, metadata={"doc": doc, "secret": secret, "choices": choices}
    )


def flag(name: str) -> str:
    """The command-line flag of a setting: `data_dir` -> `--data-dir`."""
    return "--" + name.replace("_", "-")


def load[T](
    kind: type[T],
    prefix: str,
    ranges: Ranges,
    flags: Mapping[str, Any],
    environ: Mapping[str, str],
    config: str,
) -> T:
    """Read settings of a `kind`.

    A flag precedes an environment variable, the settings file `config` and the default, in this
    order.

    `flags` maps names of settings to values, which may be text; None means that the flag was not
    given. The names of environment variables begin with `prefix`. Raises INVALID_REQUEST, which
    names the setting, for an unknown name or a value of a wrong type or out of range.
    """
    fields = {field.name: field for field in dataclasses.fields(kind)}  # type: ignore[arg-type]  # a dataclass
    given = _read_file(config) if config else {}
    for name in fields:
        variable = prefix + name.upper()
        if variable in environ and not is_service_link(variable, environ[variable]):
            given[name] = environ[variable]
    given.update((name, value) for name, value in flags.items() if value is not None)
    if unknown := sorted(given.keys() - fields.keys()):
        where = f"settings file {config}: " if config else ""
        raise error("INVALID_REQUEST", reason=f"{where}no such setting: {', '.join(unknown)}")
    return kind(**{name: _checked(fields[name], value, ranges) for name, value in given.items()})


def require(rules: Mapping[str, bool]) -> None:
    """Raise INVALID_REQUEST with the text of the first rule that does not hold."""
    for rule, holds in rules.items():
        if not holds:
            raise error("INVALID_REQUEST", reason=rule)


def check_alternates(settings: object, prefix: str, *names: str) -> None:
    """Raise INVALID_REQUEST if one of these secrets has an alternate, but no value itself.

    Without the value, the process would check nothing, although it seems to have a secret.
    """
    for name in names:
        if has_alternate(getattr(settings, f"{name}_alternate")) and not getattr(settings, name):
            variable = prefix + name.upper()
            raise error("INVALID_REQUEST", reason=f"{variable}_ALTERNATE needs {variable}")


def _read_file(path: str) -> dict[str, Any]:
    try:
        return tomllib.loads("\n".join(lines_of(read_text(path))))
    except (ValueError, RecursionError) as failure:
        raise error("INVALID_REQUEST", reason=f"settings file {path}: {failure}") from failure


def _checked(field: dataclasses.Field[Any], value: Any, ranges: Ranges) -> Any:
    """`value` converted to the type of the setting, if it is allowed."""
    kind: type[Any] = type(field.default)
    converted = _converted(kind, value)
    if field.metadata["choices"] and isinstance(converted, str):
        converted = converted.lower()  # Other programs write a level such as INFO in capitals.
    low, high = ranges.get(field.name, RANGE_DEFAULT)
    if converted is None:
        expected = _KINDS[kind]
    elif field.metadata["choices"] and converted not in field.metadata["choices"]:
        expected = f"one of {', '.join(field.metadata['choices'])}"
    elif kind in {int, float} and not low <= converted <= high:
        expected = f"from {low} to {high}"
    else:
        return converted
    shown = "" if field.metadata["secret"] else f", not {value!r}"
    raise error("INVALID_REQUEST", reason=f"{flag(field.name)} must be {expected}{shown}")


def _converted(kind: type[Any], value: Any) -> Any:
    """`value` as `kind`, or None.

    Text is parsed. Of all other values, only a whole number changes its type, to float.
    """
    if isinstance(value, PathLike):
        value = fspath(value)
    try:
        if isinstance(value, str):
            return _BOOLS.get(value.lower()) if kind is bool else kind(value)
    except ValueError:
        return None
    if kind is float and type(value) is int:
        return float(value)
    return value if type(value) is kind else None


_BOOLS = {
    "1": True,
    "true": True,
    "yes": True,
    "on": True,
    "0": False,
    "false": False,
    "no": False,
    "off": False,
}
_KINDS = {int: "a whole number", float: "a number", bool: "true or false", str: "text"}


def is_local(host: str) -> bool:
    """Whether only programs on this machine can connect to a listener on `host`."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_listed_origin(origin: str, allowed: str) -> bool:
    """Whether a setting such as --ws-allowed-origins permits the origin of a web page."""
    listed = [item.rstrip("/") for item in split_list(allowed.lower())]
    return "*" in listed or origin.rstrip("/").lower() in listed


def is_own_host(host: str, names: Collection[str]) -> bool:
    """Whether `host`, from the URL of a request, is an IP address, localhost or one of `names`.

    The owner of any other host name can let it point to this server (DNS rebinding). Browsers then
    permit the web pages of that host to send requests here and to read the replies.
    """
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost" or host in names
    return True


def url_host(url: str) -> str:
    """The host in a URL; empty if there is none."""
    try:
        return urlsplit(url).hostname or ""
    except ValueError:
        return ""


def split_list(text: str) -> list[str]:
    """The items of a comma-separated setting."""
    return [item.strip() for item in text.split(",") if item.strip()]


def host_port(host: str, port: int) -> str:
    """`host:port`, with an IPv6 address in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


# --- The settings of the broker -------------------------------------------------------------------

ENV_PREFIX = "MQ9_"
WILDCARDS: Final = ("", "0.0.0.0", "::")  # noqa: S104  # all addresses of this machine: a server listens on them, no client connects


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings of `mq9 server`.

    Times are in seconds and sizes in bytes, unless the name says otherwise.
    """

    host: str = setting(
        "127.0.0.1", "Address for NATS clients. By default, only local clients can connect."
    )
    port: int = setting(
        4222, "Port for NATS clients; 0: any free port, which the ready line names."
    )
    workers: int = setting(
        1, "Worker processes that share the mailboxes and --port, to use more CPU cores."
    )
    reuse_port: bool = setting(
        False, "Let other brokers on this machine listen on the same --port and --ws-port."
    )
    keep_connections: bool = setting(
        False, "Never move a connection to the broker or worker that has its mailboxes."
    )
    monitor_host: str = setting("127.0.0.1", "Address of the monitoring HTTP server.")
    monitor_port: int = setting(
        8222, "Port of the monitoring HTTP server; 0: any free port, -1: off."
    )
    metrics_port: int = setting(
        -1, "Another port, only for /metrics; 0: any free port, -1: off. The image uses 9090."
    )
    monitor_allowed_hosts: str = setting(
        "",
        "Host names in URLs of the monitoring pages, comma-separated. IP addresses, localhost and --monitor-host always work.",
    )
    data_dir: str = setting("./mq9-data", "Data directory; created if missing.")
    allow_network_disk: bool = setting(
        False, "Accept a --data-dir on a network file system, which can corrupt the data."
    )
    storage: str = setting(
        "lmdb", "Store: lmdb (durable) or memory (lost at exit).", choices=("lmdb", "memory")
    )
    archive: str = setting(
        "",
        "Where mailboxes with `storage: archive` keep their old messages: s3://BUCKET/PREFIX. Empty: in --data-dir.",
    )
    archive_after_s: int = setting(3600, "Age at which archive mailboxes compress their messages.")
    archive_upload_after_s: int = setting(
        86_400, "Age at which compressed messages move to --archive."
    )
    archive_block: int = setting(
        limits.ARCHIVE_BLOCK_MESSAGES,
        "Messages per compressed block. Reading one message loads its whole block.",
    )
    server_name: str = setting("", "Name in INFO and in monitoring; default: the server id.")
    user: str = setting("", "User name that clients must send.")
    password: str = setting(
        "",
        "Password that clients must send. Use MQ9_PASSWORD instead: the process list shows flags.",
        secret=True,
    )
    password_alternate: str = setting(
        "",
        "Also accepted while you rotate --password. Use MQ9_PASSWORD_ALTERNATE instead.",
        secret=True,
    )
    token: str = setting(
        "",
        "Token that clients must send. Use MQ9_TOKEN instead: the process list shows flags.",
        secret=True,
    )
    token_alternate: str = setting(
        "",
        "Also accepted while you rotate --token. Use MQ9_TOKEN_ALTERNATE instead.",
        secret=True,
    )
    access_file: str = setting(
        "", "ACL file with users and grants, see docs/run/access.md. A cluster stores its own ACL."
    )
    oauth_issuer: str = setting(
        "",
        "Issuer of OAuth access tokens that clients may send as their token, as in the claim `iss`.",
    )
    oauth_audience: str = setting("", "Value that the claim `aud` of access tokens must contain.")
    oauth_keys: str = setting(
        "", "Public keys of --oauth-issuer: a file or an https:// URL with a JWKS."
    )
    oauth_name_claim: str = setting(
        "sub", "Claim with the user name. Users must not be able to choose its value."
    )
    oauth_groups_claim: str = setting(
        "", "Claim with the user's groups, such as `groups` or `realm_access.roles`; empty: none."
    )
    oauth_split_groups: bool = setting(
        False,
        "Read each word of a text in --oauth-groups-claim as a group, as for `scope` and `scp`.",
    )
    oauth_client_id: str = setting(
        "", "Client id of the web console at --oauth-issuer; turns its single sign-on on."
    )
    oauth_client_secret: str = setting(
        "",
        "Secret of --oauth-client-id; empty: a public client. Use MQ9_OAUTH_CLIENT_SECRET instead.",
        secret=True,
    )
    oauth_scopes: str = setting(
        "openid profile email", "Scopes that the web console requests, separated by spaces."
    )
    open: bool = setting(False, "Allow unauthenticated clients on addresses other than localhost.")
    tls_cert: str = setting("", "Certificate file (PEM); turns TLS on, with --tls-key.")
    tls_key: str = setting("", "Private key file (PEM) of --tls-cert.")
    tls_ca: str = setting("", "CA certificates (PEM) for verifying clients.")
    tls_verify: bool = setting(False, "Require a client certificate signed by --tls-ca.")
    tls_first: bool = setting(
        False, "NATS clients begin with the TLS handshake, and get INFO after it. Needs --tls-cert."
    )
    tls_first_fallback_s: float = setting(
        0.0, "With --tls-first: a client that is silent this long gets INFO first; 0: never."
    )
    tls_terminated: bool = setting(
        False, "A load balancer terminates TLS: INFO has `tls_available`, which nats.go requires."
    )
    proxy_networks: str = setting(
        "",
        "Load balancers that must use the PROXY protocol on the client ports: 10.0.0.5,10.1.0.0/24.",
    )
    ws_host: str = setting("127.0.0.1", "Address for WebSocket clients.")
    ws_port: int = setting(
        -1, "Port for WebSocket clients (wss with --tls-cert, else ws); -1: off, 0: any free port."
    )
    ws_advertise: str = setting(
        "",
        "host:port advertised to WebSocket clients; default: the host of --client-advertise, and --ws-port.",
    )
    ws_allowed_origins: str = setting(
        "",
        "Origins of web pages that may connect, comma-separated; *: all. Pages from the broker's IP address always may.",
    )
    kafka_host: str = setting("127.0.0.1", "Address for Kafka clients.")
    kafka_port: int = setting(
        -1, "Port for Kafka clients (with TLS if --tls-cert is set); -1: off, 0: any free port."
    )
    kafka_advertise: str = setting(
        "", "host:port that Kafka clients connect to; default: --kafka-host and --kafka-port."
    )
    kafka_create_topics: bool = setting(
        False, "Create a missing Kafka topic at its first use. It can take a later agent's address."
    )
    mqtt_host: str = setting("127.0.0.1", "Address for MQTT clients.")
    mqtt_port: int = setting(
        -1, "Port for MQTT clients (with TLS if --tls-cert is set); -1: off, 0: any free port."
    )
    mqtt_ws_port: int = setting(
        -1, "Port for MQTT clients that use WebSocket; -1: off, 0: any free port."
    )
    mqtt_max_keep_alive_s: int = setting(
        0, "Maximum keep-alive for MQTT 5.0 clients; 0: the client's choice."
    )
    amqp_host: str = setting("127.0.0.1", "Address for AMQP clients.")
    amqp_port: int = setting(
        -1,
        "Port for AMQP 0-9-1 clients (with TLS if --tls-cert is set); -1: off, 0: any free port.",
    )
    http_host: str = setting("127.0.0.1", "Address for HTTP clients.")
    http_port: int = setting(
        -1, "Port for HTTP clients (with TLS if --tls-cert is set); -1: off, 0: any free port."
    )
    http_allowed_hosts: str = setting(
        "", "Host names in the URLs of HTTP clients without credentials and TLS, comma-separated."
    )
    http_allowed_origins: str = setting(
        "", "Origins of web pages that may use task tokens, comma-separated; *: all."
    )
    naming: str = setting(
        "strict",
        "Mailbox names: strict is [a-z0-9.] up to 128; extended adds - and _, up to 256.",
        choices=("strict", "extended"),
    )
    encoding: str = setting(
        "auto",
        "Payload encoding of FETCH and QUERY replies if the request names none.",
        choices=("auto", "text", "base64"),
    )
    default_ttl_s: int = setting(
        0, "TTL of mailboxes that are created without one; 0: they never expire."
    )
    ack_wait_ms: int = setting(
        limits.ACK_WAIT_MS_DEFAULT,
        "Default lease time, if neither the mailbox nor the FETCH sets one.",
    )
    dedup_window_s: int = setting(
        limits.DEDUP_WINDOW_S_DEFAULT,
        "How long the broker remembers an idempotency key (mq9-msg-id).",
    )
    max_payload: int = setting(limits.PAYLOAD_BYTES_MAX, "Largest message, headers included.")
    max_connections: int = setting(
        limits.CONNECTIONS_MAX, "Maximum number of clients; also limited by file descriptors."
    )
    max_subscriptions: int = setting(
        limits.SUBSCRIPTIONS_PER_CONNECTION_MAX, "Maximum subscriptions per connection."
    )
    max_pending: int = setting(
        limits.PENDING_BYTES_MAX,
        "Unsent bytes above which a connection is closed as a slow consumer.",
    )
    max_memory: int = setting(
        0,
        "Memory from which the broker derives limits, see docs/reference/sizing.md; 0: that of the machine or container.",
    )
    write_deadline_s: float = setting(
        limits.WRITE_DEADLINE_S, "A connection that reads nothing for this long is closed."
    )
    ping_interval_s: float = setting(
        limits.PING_INTERVAL_S, "Idle time after which the server pings a client."
    )
    max_pings_out: int = setting(
        limits.PINGS_OUT_MAX, "Unanswered pings after which a client is closed as stale."
    )
    lame_duck_grace_s: float = setting(
        limits.LAME_DUCK_GRACE_S, "Graceful shutdown: time for clients to reconnect elsewhere."
    )
    lame_duck_close_s: float = setting(
        limits.LAME_DUCK_CLOSE_S, "After that: period over which remaining clients are closed."
    )
    catch_up_wait_s: float = setting(
        0.0, "Longest delay of a shutdown while replicas that its slots need catch up."
    )
    max_mailboxes: int = setting(limits.MAILBOXES_MAX, "Maximum number of mailboxes.")
    max_mailbox_messages: int = setting(
        limits.MAILBOX_MESSAGES_MAX, "Maximum number of messages in a mailbox."
    )
    max_mailbox_bytes: int = setting(
        limits.MAILBOX_BYTES_MAX, "Maximum number of bytes in a mailbox."
    )
    commit: str = setting(
        "auto",
        "Where commits run: auto measures the disk; inline: in the event loop; thread: on a writer thread.",
        choices=("auto", "inline", "thread"),
    )
    sync: bool = setting(
        True,
        "fsync before every acknowledgement. Without it, a power cut loses acknowledged messages.",
    )
    disk_reserve: int = setting(
        -1,
        "Free disk space below which SEND is rejected; -1: the larger of 5 % of the disk and 1 GiB.",
    )
    audit_retention_s: int = setting(
        0, "How long the audit log keeps events; 0: no audit log. See docs/run/access.md."
    )
    audit_max_bytes: int = setting(
        limits.AUDIT_BYTES_MAX, "Size of the audit log above which the oldest events are deleted."
    )
    agent_protocols: bool = setting(
        True, "Connect the registry with the NATS agent protocol and with A2A over MQTT."
    )
    webhook_networks: str = setting(
        "",
        "Private networks that webhooks may call, comma-separated: 10.0.0.0/8,localhost. Empty: only public addresses.",
    )
    embedding: str = setting(
        "minilm",
        "Embedding model for semantic search: minilm, wordllama (smaller), blend (both), http, none.",
        choices=("minilm", "wordllama", "blend", "http", "none"),
    )
    embedding_url: str = setting(
        "",
        "OpenAI-compatible service for --embedding http, up to /v1. If it fails, minilm is used.",
    )
    embedding_model: str = setting(
        "text-embedding-3-small", "Model of the service at --embedding-url."
    )
    embedding_key: str = setting(
        "", "Bearer token for --embedding-url. Use MQ9_EMBEDDING_KEY instead.", secret=True
    )
    embedding_timeout_s: float = setting(5.0, "Request timeout for --embedding-url.")
    routing_min_confidence: float = setting(
        0.5,
        "Routing refuses a request below this confidence (0 to 1), unless its caller sets another.",
    )
    guard_timeout_s: float = setting(
        3.0, "A guard of the content policy counts as down if it makes no progress for this long."
    )
    guard_probe: bool = setting(
        False, "Reject a message on which a guard fails three times, while a harmless text works."
    )
    routing_judge: str = setting(
        "", "Name of the agent that decides the close calls of routing. Empty: the score decides."
    )
    routing_judge_timeout_s: float = setting(
        3.0, "How long a request waits for --routing-judge. Clients give up after 5 s by default."
    )
    max_agents: int = setting(limits.AGENTS_MAX, "Maximum number of registered agents.")
    agent_heartbeat_s: int = setting(
        0,
        "DISCOVER omits agents that are silent for 3 x this; 0: only agents that registered with a `heartbeat`.",
    )
    node_id: str = setting(
        "", "Name of this broker in its cluster; must never change. Empty: a single broker."
    )
    meta: str = setting(
        "", "API addresses of meta nodes: host:port, comma-separated. The broker learns the others."
    )
    first_broker: str = setting(
        "",
        "--node-id of the broker that joins a new cluster before all others. It may have the data of `mq9 server`.",
    )
    server_dir: str = setting(
        "",
        "Data directory of `mq9 server`, if it is not --data-dir. The first broker of a new cluster copies the data.",
    )
    peer_host: str = setting(
        "127.0.0.1",
        "Address for other brokers. Except on localhost, it needs --cluster-token or TLS.",
    )
    peer_port: int = setting(
        9324, "Port for other brokers; 0: any free port, which the ready line names."
    )
    peer_advertise: str = setting(
        "", "host:port that other brokers connect to; default: --peer-host and --peer-port."
    )
    client_advertise: str = setting(
        "", "host:port advertised to clients, or none; default: --host and --port."
    )
    zone: str = setting(
        "", "Failure domain, such as a rack. Replicas are placed in different zones."
    )
    weight: int = setting(
        100, "This broker's relative share of the slots. 0: stateless, only serves clients."
    )
    cluster_token: str = setting(
        "",
        "Token of the meta service and between brokers. Use MQ9_CLUSTER_TOKEN instead: the process list shows flags.",
        secret=True,
    )
    cluster_token_alternate: str = setting(
        "",
        "Also accepted while you rotate --cluster-token. Use MQ9_CLUSTER_TOKEN_ALTERNATE instead.",
        secret=True,
    )
    cluster_tls_cert: str = setting(
        "", "Certificate (PEM) for the meta service and other brokers; must name --peer-host."
    )
    cluster_tls_name: str = setting(
        "",
        "With --weight 0: name that --cluster-tls-cert contains instead of the address of this broker. It needs no DNS entry.",
    )
    cluster_tls_key: str = setting("", "Private key (PEM) of --cluster-tls-cert.")
    cluster_tls_ca: str = setting("", "CA certificates (PEM) for verifying meta nodes and brokers.")
    cluster_name: str = setting(
        "", "Name of this cluster or single broker for other clusters, see docs/run/federation.md."
    )
    peers: str = setting(
        "", "Peer clusters, comma-separated: NAME=tls://HOST:PORT, or only NAME if that one dials."
    )
    peer_key: str = setting(
        "",
        "API key or nkey seed for --peers; for several: NAME=KEY,NAME=KEY. Use MQ9_PEER_KEY instead.",
        secret=True,
    )
    peer_ca: str = setting(
        "", "CA certificates (PEM) for verifying --peers; default: the system's."
    )
    peer_cert: str = setting(
        "",
        "Certificate and private key (one PEM file) for clusters in --peers that have --tls-verify.",
    )
    peer_max_bytes: int = setting(
        limits.PEER_OUTBOX_BYTES, "Size limit of this broker's outbox for each cluster in --peers."
    )
    peer_keep_s: int = setting(
        limits.PEER_KEEP_S, "How long messages wait in an outbox before they move to refused.NAME."
    )
    log_level: str = setting(
        "info", "debug, info, warning or error.", choices=("debug", "info", "warning", "error")
    )
    log_format: str = setting("text", "text or json, one line per event.", choices=("text", "json"))
    slow_request_s: float = setting(
        limits.SLOW_REQUEST_S, "Requests and stalls that take this long are logged; 0: none."
    )

    @property
    def uses_disk(self) -> bool:
        """Whether the broker writes to --data-dir."""
        return self.storage != "memory" and self.weight > 0


FIELDS: dict[str, dataclasses.Field[Any]] = {
    field.name: field for field in dataclasses.fields(Settings)
}
_RANGES: Ranges = {
    **{each.port: (-1 if each.is_optional else 0, 65_535) for each in LISTENERS},
    "mqtt_max_keep_alive_s": (0, 65_535),
    "peer_max_bytes": (limits.PARCEL_BYTES, 1 << 50),
    "peer_keep_s": (1, limits.PEER_KEEP_S_MAX),
    "weight": (0, 10_000),
    "workers": (1, 64),
    "disk_reserve": (-1, 1 << 62),
    "max_payload": (1, limits.PAYLOAD_BYTES_HARD_MAX),
    "max_connections": (1, limits.CONNECTIONS_MAX),
    "max_pending": (limits.PAYLOAD_BYTES_HARD_MAX // 128, 1 << 32),
    "default_ttl_s": (0, limits.TTL_S_MAX),
    "ack_wait_ms": (limits.ACK_WAIT_MS_MIN, limits.ACK_WAIT_MS_MAX),
    "archive_block": (1, limits.ARCHIVE_BLOCK_MESSAGES),
    "archive_after_s": (0, 1 << 40),
    "archive_upload_after_s": (0, 1 << 40),
    "dedup_window_s": (limits.DEDUP_WINDOW_S_MIN, limits.DEDUP_WINDOW_S_MAX),
    "tls_first_fallback_s": (0, limits.TLS_HANDSHAKE_TIMEOUT_S),
    "routing_min_confidence": (0, 1),
    "guard_timeout_s": (0.01, limits.JUDGE_TASK_TTL_S),
    "routing_judge_timeout_s": (0.01, limits.JUDGE_TASK_TTL_S),
    "slow_request_s": (0, 1e9),
    "ping_interval_s": (0.01, 1e9),
    "write_deadline_s": (0.01, 1e9),
}


def env(name: str) -> str:
    """The environment variable of a setting: `data_dir` -> `MQ9_DATA_DIR`."""
    return ENV_PREFIX + name.upper()


def resolve(flags: Mapping[str, Any], environ: Mapping[str, str], config: str = "") -> Settings:
    """The settings of a broker: see `load`."""
    settings = load(Settings, ENV_PREFIX, _RANGES, flags, environ, config)
    settings = dataclasses.replace(
        settings,
        cluster_token=without_line_break(settings.cluster_token),
        embedding_key=without_line_break(settings.embedding_key),
        oauth_client_secret=without_line_break(settings.oauth_client_secret),
        client_advertise=NO_ADDRESS
        if settings.client_advertise.strip().lower() == "none"
        else settings.client_advertise,
    )
    if not (settings.access_file or settings.node_id) and settings.storage == "lmdb":
        restored = access_notes.default_file(Path(settings.data_dir))
        settings = dataclasses.replace(settings, access_file=restored)
    check_alternates(settings, ENV_PREFIX, "password", "token", "cluster_token")
    check_access(settings)
    check_cluster(settings)
    check_archive(settings)
    check_ports(settings)
    parse_networks(settings.webhook_networks, flag("webhook_networks"))
    parse_networks(settings.proxy_networks, flag("proxy_networks"))
    parse_peers(settings.cluster_name, settings.peers, settings.peer_key)
    return settings


def check_ports(*brokers: Settings) -> None:
    """Raise INVALID_REQUEST if two protocols of these brokers have one port.

    The system does not always refuse this.
    """
    hosts = {each.port: each.host for each in FOR_CLIENTS}
    # the error names the flags in the order of --help
    names = [name for name in FIELDS if name in hosts]
    used = [
        (name, getattr(each, hosts[name]), getattr(each, name))
        for each in brokers
        for name in names
    ]
    hint = ": each broker takes the next port, so leave more room" if len(brokers) > 1 else ""
    for (name, host, port), (other, other_host, other_port) in combinations(used, 2):
        share_address = host == other_host or host in WILDCARDS or other_host in WILDCARDS
        if name != other and port == other_port > 0 and share_address:
            raise error(
                "INVALID_REQUEST",
                reason=f"{flag(name)} and {flag(other)} both need the port {port}{hint}",
            )


def check_archive(settings: Settings) -> None:
    """Raise INVALID_REQUEST if --archive names no bucket."""
    url, bytes_max = settings.archive, limits.ARCHIVE_URL_BYTES_MAX
    has_bucket = url.startswith("s3://") and bool(url.removeprefix("s3://").partition("/")[0])
    is_valid = not url or (has_bucket and len(url.encode()) <= bytes_max)
    require({f"--archive must be s3://BUCKET/PREFIX, with at most {bytes_max} bytes": is_valid})


def check_access(settings: Settings) -> None:
    """Raise INVALID_REQUEST if settings of client access conflict, or would admit strangers."""
    oauth = (settings.oauth_issuer, settings.oauth_audience, settings.oauth_keys)
    is_exposed = _is_exposed(settings)
    # A cluster may ignore its access file, so it needs one of the other ways to keep strangers out,
    # or --open.
    is_safe_without_file = any(
        (
            settings.password,
            settings.token,
            settings.oauth_issuer,
            settings.tls_verify,
            settings.open,
        )
    )
    is_safe = is_safe_without_file or bool(settings.access_file)
    is_member_with_file = bool(settings.access_file and settings.node_id)
    is_kafka_address_unknown = settings.kafka_host in WILDCARDS and not settings.kafka_advertise
    require(
        {
            "other machines could connect without credentials: set MQ9_TOKEN, or MQ9_USER and MQ9_PASSWORD, --access-file, "
            "--oauth-issuer or --tls-verify; or let everybody connect with --open (in a container: MQ9_OPEN=true)": (
                not is_exposed or is_safe
            ),
            "--kafka-advertise must be host:port": _is_empty_or_address(settings.kafka_advertise),
            f"--kafka-host {settings.kafka_host} needs --kafka-advertise: clients cannot connect to it": (
                settings.kafka_port < 0 or not is_kafka_address_unknown
            ),
            "--tls-first needs --tls-cert. If a load balancer has the certificate, use --tls-terminated": (
                bool(settings.tls_cert) or not settings.tls_first
            ),
            "--tls-first-fallback-s needs --tls-first": settings.tls_first
            or not settings.tls_first_fallback_s,
            "--ws-advertise must be host:port": _is_empty_or_address(settings.ws_advertise),
            "--oauth-issuer, --oauth-audience and --oauth-keys go together": all(oauth)
            or not any(oauth),
            "--oauth-client-id needs --oauth-issuer": bool(settings.oauth_issuer)
            or not settings.oauth_client_id,
            "--oauth-issuer needs --access-file: without a grant, an access token permits nothing": (
                not settings.oauth_issuer or bool(settings.access_file or settings.node_id)
            ),
            "--access-file is for a single broker: a cluster stores its access document itself. With --first-broker, it copies "
            "the file once": not is_member_with_file or bool(settings.first_broker),
            "a cluster reads --access-file only once, so other machines need more: set MQ9_TOKEN, or MQ9_USER and MQ9_PASSWORD; "
            "or rely on the users of the cluster alone, with --open (in a container: MQ9_OPEN=true)": (
                not (is_exposed and is_member_with_file) or is_safe_without_file
            ),
        }
    )


def _is_exposed(settings: Settings) -> bool:
    """Whether clients on other machines can reach a port."""
    hosts = (
        getattr(settings, each.host) for each in FOR_CLIENTS if getattr(settings, each.port) >= 0
    )
    return not all(map(is_local, hosts))


def check_cluster(settings: Settings) -> None:
    """Raise INVALID_REQUEST if settings of the cluster conflict, or would admit strangers."""
    tls = (settings.cluster_tls_cert, settings.cluster_tls_key, settings.cluster_tls_ca)
    is_protected = bool(settings.cluster_token or settings.cluster_tls_cert)
    is_member = bool(settings.node_id)
    name_bytes = max(len(settings.node_id.encode()), len(settings.zone.encode()))
    require(
        {
            "--server-dir needs --first-broker": not (is_member and settings.server_dir)
            or bool(settings.first_broker),
            "--node-id and --meta go together": is_member == bool(settings.meta),
            "--cluster-tls-cert, --cluster-tls-key and --cluster-tls-ca go together": all(tls)
            or not any(tls),
            "--meta must be host:port, comma-separated": all(
                _is_address(each) for each in meta_addresses(settings)
            ),
            "--peer-advertise must be host:port": _is_empty_or_address(settings.peer_advertise),
            "--client-advertise must be host:port, or none": _is_empty_or_address(
                settings.client_advertise
            ),
            f"--node-id and --zone have at most {limits.META_NAME_BYTES_MAX} bytes": name_bytes
            <= limits.META_NAME_BYTES_MAX,
            "--weight 0 needs --node-id and --meta: other brokers must store the messages": is_member
            or settings.weight > 0,
            "--first-broker must name a broker with storage, and this one has --weight 0": (
                settings.weight > 0 or settings.first_broker != settings.node_id
            ),
            "--cluster-tls-name needs --weight 0": not settings.cluster_tls_name
            or settings.weight == 0,
            "--cluster-tls-name must be a host name": not settings.cluster_tls_name
            or _is_host_name(settings.cluster_tls_name),
            "a member of a cluster needs --storage lmdb": not is_member
            or settings.storage == "lmdb",
            f"the listener for brokers on {settings.peer_host} needs --cluster-token or --cluster-tls-cert": (
                not is_member or is_protected or is_local(settings.peer_host)
            ),
            f"--peer-host {settings.peer_host} needs --peer-advertise: other brokers cannot connect to it": (
                not is_member
                or bool(settings.peer_advertise)
                or settings.peer_host not in WILDCARDS
            ),
        }
    )


def meta_addresses(settings: Settings) -> list[str]:
    """The API addresses of the meta service, host:port each."""
    return split_list(settings.meta)


def _is_host_name(text: str) -> bool:
    return all(
        0 < len(label) < 64 and label.isascii() and label.replace("-", "").isalnum()
        for label in text.split(".")
    )


def _is_empty_or_address(text: str) -> bool:
    return not text or _is_address(text)


def _is_address(text: str) -> bool:
    host, _, port = text.rpartition(":")
    return bool(host) and port.isascii() and port.isdigit() and 0 < int(port) < 65_536
