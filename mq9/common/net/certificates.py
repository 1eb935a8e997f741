"""Certificates that are renewed while a program runs.

    certificates = Renewed(Files(cert, key, ca), server_context)
    certificates.latest()  # for each new connection: made from the newest files that can be used

Nobody needs to tell the program about new files. Certificate and key are often replaced one after
the other, and a file can be read while it is written: until all files fit together, the previous
ones stay in force. Open connections keep theirs.
"""

import ipaddress
import logging
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

from mq9.common.files.text_files import read_bytes, reading, utf8
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.tls")

READ_S: Final = 1.0  # the files are read again at most this often
REPEAT_S: Final = 3600.0  # between two warnings about the same problem
_ATTEMPTS: Final = 5  # if files change while they are read


class Files(NamedTuple):
    """Paths of PEM files; an empty path means that there is none.

    A file for `cert` can also contain intermediate certificates and, without `key`, the key. `ca`
    contains the authorities that sign the other end.
    """

    cert: str = ""
    key: str = ""
    ca: str = ""

    def __str__(self) -> str:
        return ", ".join(filter(None, self))

    def read(self) -> Contents:
        """Return the contents of the files. Raises INVALID_REQUEST if one cannot be read."""
        return Contents(*(_read(path) if path else b"" for path in self))

    def load_into(self, context: ssl.SSLContext) -> None:
        """Load the files into a TLS context.

        Raises INVALID_REQUEST with the reason if the files cannot be used.
        """
        if self.cert:
            _load_chain(context, self.cert, self.key or self.cert)
        if self.ca:
            try:
                with _pem_file(self.ca) as ca:
                    context.load_verify_locations(ca)
            except OSError as failure:  # also ssl.SSLError, whose text does not name the file
                raise error(
                    "INVALID_REQUEST",
                    reason=f"{self.ca} contains no certificate of an authority: {failure}",
                ) from failure
            # `ca` may contain only the intermediate authority that signs the certificates:
            # cert-manager writes such files.
            context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN


class Contents(NamedTuple):
    """The content of `Files`."""

    cert: bytes
    key: bytes
    ca: bytes


def _read(path: str) -> bytes:
    with reading(path):
        return utf8(read_bytes(path))


@contextmanager
def _pem_file(path: str) -> Iterator[str]:
    """The path of this file for OpenSSL, or of a copy.

    OpenSSL cannot read UTF-16, which the PowerShell writes, and skips a certificate after a
    byte-order mark.
    """
    content = _read(path)
    if content == read_bytes(path):
        yield path
        return
    with TemporaryDirectory() as folder:  # only this user can read it
        copy = Path(folder) / "pem"
        copy.write_bytes(content)
        yield str(copy)


def _load_chain(context: ssl.SSLContext, cert: str, key: str) -> None:
    def no_password() -> str:  # without this function, OpenSSL asks at the terminal
        raise error(
            "INVALID_REQUEST",
            reason=f"the key in {key} is encrypted: store it without a password (`openssl pkey`)",
        )

    try:
        with _pem_file(cert) as cert_pem, _pem_file(key) as key_pem:
            context.load_cert_chain(cert_pem, key_pem, no_password)
    except OSError as failure:  # also ssl.SSLError
        raise error("INVALID_REQUEST", reason=_reason(failure, cert, key)) from failure


def _reason(failure: OSError, cert: str, key: str) -> str:
    """Explain why a certificate and key did not load. OpenSSL mostly says only `PEM lib`."""
    if b"-----BEGIN CERTIFICATE-----" not in _read(cert):
        return f"{cert} contains no certificate (PEM)"
    if b"PRIVATE KEY-----" not in _read(key):
        return f"{key} contains no private key (PEM)"
    if (getattr(failure, "reason", None) or "").endswith("MISMATCH"):
        return f"the key in {key} does not belong to the certificate in {cert}"
    return f"cannot use the certificate in {cert} with the key in {key}: {failure}"


class Renewed[T]:
    """Caches the result of `make`, and rebuilds it when the files change. It is thread-safe."""

    def __init__(self, files: Files, make: Callable[[Files, Contents], T]) -> None:
        """Load the files. Raises INVALID_REQUEST, as `make` does, if a file cannot be used."""
        self.files = files
        self._make = make
        self._lock = threading.Lock()
        self.contents, self._value = self._load()
        self._read_s = time.monotonic()
        self._problem = ""  # why the newest files cannot be used
        self._problem_s = 0.0  # when it was logged

    def latest(self) -> T:
        """The same object until there are new files that can be used."""
        if time.monotonic() - self._read_s >= READ_S:
            self.reload()
        return self._value

    def reload(self) -> None:
        """Read the files now."""
        with self._lock:
            self._read_s = time.monotonic()
            try:
                if self.files.read() != self.contents:
                    self.contents, self._value = self._load()
                    log.info("new connections use the new content of %s", self.files)
                self._problem = ""
            except Mq9Error as failure:
                self._warn(failure.text)

    def _load(self) -> tuple[Contents, T]:
        """The result for one version of all files.

        OpenSSL reads them itself, so they can change in between.
        """
        contents = self.files.read()
        for _ in range(_ATTEMPTS):
            value = self._make(self.files, contents)
            previous, contents = contents, self.files.read()
            if contents == previous:
                return contents, value
        raise error("INVALID_REQUEST", reason=f"{self.files} change again and again")

    def _warn(self, problem: str) -> None:
        if problem != self._problem or self._read_s - self._problem_s > REPEAT_S:
            self._problem, self._problem_s = problem, self._read_s
            log.warning(
                "the previous certificates stay in force, because the new files cannot be used: %s",
                problem,
            )


class ClusterTls(NamedTuple):
    """For connections in a cluster, where both ends have a certificate."""

    server: ssl.SSLContext
    client: ssl.SSLContext
    contents: Contents  # for the gRPC library


def cluster_tls(files: Files) -> Renewed[ClusterTls] | None:
    """Return the renewable TLS contexts of a cluster, or None if no files are set.

    Raises INVALID_REQUEST if a file cannot be used.
    """
    return Renewed(files, _cluster_tls) if any(files) else None


def _cluster_tls(files: Files, contents: Contents) -> ClusterTls:
    tls = ClusterTls(
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), contents
    )
    tls.server.verify_mode = ssl.CERT_REQUIRED
    for context in (tls.server, tls.client):
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.set_alpn_protocols(["h2"])  # gRPC demands it
        files.load_into(context)
    return tls


class Rejections:
    """Logs why connections fail because of certificates or names, which may need an operator.

    A process tries to connect again and again, so the same reason is logged once an hour.
    """

    def __init__(self) -> None:
        self._logged_s: dict[tuple[str, str], float] = {}

    def report(self, peer: str, failure: Exception) -> None:
        """Log a failed attempt to connect to `peer`, if a certificate or a name is the cause."""
        reason = str(failure)
        if not (isinstance(failure, ssl.SSLError | socket.gaierror) or "certificate" in reason):
            return
        now_s = time.monotonic()
        if now_s - self._logged_s.get((peer, reason), float("-inf")) > REPEAT_S:
            self._logged_s[peer, reason] = now_s
            log.warning("cannot connect to %s: %s", peer, reason)

    def forget(self, peer: str) -> None:
        """A connection works again."""
        self._logged_s = {key: at_s for key, at_s in self._logged_s.items() if key[0] != peer}


def names_host(certificate: Mapping[str, Any], host: str) -> bool:
    """Whether a certificate contains this host, which is a name or an IP address.

    `certificate` has the format of `ssl.SSLSocket.getpeercert`. OpenSSL itself checks only the
    names of servers.
    """
    names = certificate.get("subjectAltName", ())
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return any(kind == "DNS" and _matches(value.lower(), host.lower()) for kind, value in names)
    return any(
        kind == "IP Address" and ipaddress.ip_address(value) == address for kind, value in names
    )


def _matches(pattern: str, host: str) -> bool:
    """`pattern` is a name in a certificate; its first label can be `*`."""
    return pattern == host or (pattern.startswith("*.") and host.partition(".")[2] == pattern[2:])


def client_tls(files: Files, _: Contents | None = None) -> ssl.SSLContext:
    """Create the TLS context of a client. Raises INVALID_REQUEST.

    Without `ca`, the context trusts the certificate authorities of the operating system.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # checks the certificate and its name
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if not files.ca:
        context.load_default_certs()
    files.load_into(context)
    return context
