"""Certificates for one test run: authorities and the certificates that they sign."""

import datetime as dt
import ipaddress
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import NameOID

from mq9.common.net.certificates import Files

NOW = dt.datetime.now(dt.UTC)
DAY = dt.timedelta(days=1)
_MAY_SIGN = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)


LOCAL = ("localhost", "127.0.0.1")
SECRET_NAMES = ("tls.crt", "tls.key", "ca.crt")


@dataclass(frozen=True)
class Pair:
    """PEM files of a certificate and its key, and of the authority that signed it."""

    cert: Path
    key: Path
    ca: Path

    def settings(self) -> dict[str, str]:
        """Settings of a process that uses this certificate, and requires client certificates of the same
        authority."""
        return {"tls_cert": str(self.cert), "tls_key": str(self.key), "tls_ca": str(self.ca)}

    def server_context(self) -> ssl.SSLContext:
        """For a server of the test itself."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.cert, self.key)
        return context


class SecretVolume:
    """A directory with `tls.crt`, `tls.key` and `ca.crt`, as Kubernetes mounts it: symbolic links into a directory, which one
    more link selects. So all files change at the same time."""

    def __init__(self, directory: Path, pair: Pair) -> None:
        self.directory = directory
        self._version = 0
        directory.mkdir(parents=True)
        self.renew(pair)
        self.files = Files(*(str(directory / name) for name in SECRET_NAMES))
        for path in self.files:
            Path(path).symlink_to(Path("..data") / Path(path).name)

    def renew(self, pair: Pair, *more: Authority) -> None:
        """Replace all files. `more`: further trusted authorities."""
        self._version += 1
        version = self.directory / f"..{self._version}"
        version.mkdir()
        trusted = b"".join(path.read_bytes() for path in (pair.ca, *(each.cert for each in more)))
        for name, content in zip(
            SECRET_NAMES, (pair.cert.read_bytes(), pair.key.read_bytes(), trusted), strict=True
        ):
            (version / name).write_bytes(content)
        link = self.directory / "..data_tmp"
        link.symlink_to(version.name)
        link.replace(self.directory / "..data")

    def settings(self) -> dict[str, str]:
        """As those of `Pair`."""
        return {f"tls_{name}": path for name, path in self.files._asdict().items()}


class Authority:
    """A certificate authority. Its certificates are for 127.0.0.1 and localhost by default."""

    def __init__(
        self,
        directory: Path,
        name: str = "authority",
        *,
        parent: Authority | None = None,
        days_left: int = 1,
    ) -> None:
        """`parent` signs the certificate of an intermediate authority."""
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._certificate = (parent or self)._sign(self._name, self._key, (), NOW + DAY * days_left)
        self.cert = directory / f"{name}.pem"
        self.cert.write_bytes(self._certificate.public_bytes(serialization.Encoding.PEM))

    def issue(
        self, name: str, *, hosts: Sequence[str] = LOCAL, days_left: int = 1, algorithm: str = "ec"
    ) -> Pair:
        """Create a certificate for IP addresses, DNS names, e-mail addresses or URIs, in PEM files.

        `name` is the common name, or the whole subject such as `CN=a,O=b`. A negative `days_left`: it has expired.
        """
        key = (
            rsa.generate_private_key(65537, 2048)
            if algorithm == "rsa"
            else ec.generate_private_key(ec.SECP256R1())
        )
        subject = x509.Name.from_rfc4514_string(name if "=" in name else f"CN={name}")
        certificate = self._sign(subject, key, hosts, NOW + DAY * days_left)
        pair = Pair(self._directory / f"{name}.crt", self._directory / f"{name}.key", self.cert)
        pair.cert.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
        pair.key.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.NoEncryption(),
            )
        )
        return pair

    def _sign(
        self,
        subject: x509.Name,
        key: ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey,
        hosts: Sequence[str],
        ends: dt.datetime,
    ) -> x509.Certificate:
        """Without hosts, this is the certificate of the authority itself."""
        is_authority = not hosts
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(min(NOW, ends) - DAY)
            .not_valid_after(ends)
            .add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)
            .add_extension(
                x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False
            )
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()),
                critical=False,
            )
        )
        if is_authority:
            # Python 3.13 requires it (RFC 5280, VERIFY_X509_STRICT).
            builder = builder.add_extension(_MAY_SIGN, critical=True)
        else:
            builder = builder.add_extension(
                x509.SubjectAlternativeName([_name(host) for host in hosts]), critical=False
            )
        return builder.sign(self._key, hashes.SHA256())


def _name(host: str) -> x509.GeneralName:
    if "://" in host:
        return x509.UniformResourceIdentifier(host)
    if "@" in host:
        return x509.RFC822Name(host)
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def client_context(authority: Authority, pair: Pair | None = None) -> ssl.SSLContext:
    """The TLS settings of a client: it trusts `authority`, and uses the certificate `pair` if there is
    one."""
    context = ssl.create_default_context(cafile=str(authority.cert))
    if pair is not None:
        context.load_cert_chain(str(pair.cert), str(pair.key))
    return context
