"""The options of a connection."""

from __future__ import annotations

import ssl
from os import PathLike
from typing import Final, TypedDict

CONNECT_TIMEOUT_S: Final = 5.0


class ConnectOptions(TypedDict, total=False):
    """How to connect. Times are in seconds.

    `credentials` is a `.creds` file, or a file with the seed of an nkey; it needs the package cryptography.
    `reconnect_attempts` below 0 (the default) means no limit. `tls_ca`, `tls_cert` and `tls_key` are PEM files; the client reads
    them again when it reconnects, because certificates are renewed. `tls` is an SSLContext, which replaces them. Without all of
    these, the client trusts the certificates of the operating system if the server requires TLS. When requests wait and no data
    arrives for `silence_s`, the client sends a PING. If the PONG takes longer than `silence_s` again, the client reconnects.

    With TLS, the client detects a server that expects the handshake first, such as a load balancer that terminates TLS.
    `tls_first` saves the quarter of a second that this takes. `announced_servers` (or MQ9_ANNOUNCED_SERVERS) says whether the
    client uses the addresses that brokers announce: "follow", "ignore", or "auto", only if it has dialed a broker directly.

    `key` is the key file of this program for sealed messages, and `agents` the list of public keys; each is a file or its
    content. Without them, the client uses the variables MQ9_KEY and MQ9_AGENTS.
    """

    name: str
    user: str | None
    password: str | None
    token: str | None
    credentials: str | None
    tls: ssl.SSLContext | None
    tls_ca: str | None
    tls_cert: str | None
    tls_key: str | None
    tls_hostname: str | None
    tls_first: bool
    announced_servers: str | None
    connect_timeout_s: float
    reconnect_attempts: int
    reconnect_delay_s: float
    silence_s: float
    inbox_prefix: str
    tenant: str | None
    key: str | PathLike[str] | None
    agents: str | PathLike[str] | None
