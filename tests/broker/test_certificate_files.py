"""Files with certificates: accepted formats, wrong content, and files that are renewed one after the other."""

import shutil
import ssl
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import PrivateFormat

from mq9.common.net.certificate_ends import EndWarnings
from mq9.common.net.certificates import ClusterTls, Files, Renewed, cluster_tls, names_host
from mq9.errors import RequestError
from tests.support.certificates import Authority, Pair, SecretVolume

PASSWORD: Final = b"a password"


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "authority")


def files_of(pair: Pair) -> Files:
    return Files(str(pair.cert), str(pair.key), str(pair.ca))


def loaded(files: Files) -> Renewed[ClusterTls]:
    certificates = cluster_tls(files)
    assert certificates is not None
    return certificates


def handshake(server: ssl.SSLContext, client: ssl.SSLContext) -> Any:
    """Connect both in memory. Returns the certificate of the server. Raises SSLError if one of them rejects the other."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    one = client.wrap_bio(to_client, to_server, server_hostname="localhost")
    other = server.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(3):  # more than the handshake of any version needs
        for end in (one, other):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    assert other.getpeercert()
    return one.getpeercert()


@pytest.mark.parametrize("kind", [PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL])
@pytest.mark.parametrize("algorithm", ["ec", "rsa"])
def test_usual_formats_of_keys_are_accepted(
    authority: Authority, kind: PrivateFormat, algorithm: str
) -> None:
    pair = authority.issue("node", algorithm=algorithm)
    key = serialization.load_pem_private_key(pair.key.read_bytes(), None)
    pair.key.write_bytes(
        key.private_bytes(serialization.Encoding.PEM, kind, serialization.NoEncryption())
    )
    tls = loaded(files_of(pair)).latest()
    assert handshake(tls.server, tls.client)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_files_from_windows(authority: Authority, tmp_path: Path, encoding: str) -> None:
    """The first of several authorities is the one that a byte-order mark would hide."""
    pair, other = authority.issue("node"), Authority(tmp_path / "other").issue("node")
    texts = {path: path.read_text() for path in (pair.cert, pair.key)} | {
        pair.ca: pair.ca.read_text() + other.ca.read_text()
    }
    for path, text in texts.items():
        path.write_bytes(text.replace("\n", "\r\n").encode(encoding))
    certificates = loaded(files_of(pair))
    tls = certificates.latest()
    assert handshake(tls.server, tls.client)
    assert tls.contents.cert.startswith(b"-----BEGIN"), "the gRPC library gets the same certificate"


@pytest.mark.parametrize("kind", [PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL])
def test_encrypted_key_is_an_error(authority: Authority, kind: PrivateFormat) -> None:
    """OpenSSL itself would ask for the password at the terminal."""
    pair = authority.issue("node")
    key = serialization.load_pem_private_key(pair.key.read_bytes(), None)
    pair.key.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM, kind, serialization.BestAvailableEncryption(PASSWORD)
        )
    )
    with pytest.raises(RequestError, match=r"node\.key is encrypted"):
        loaded(files_of(pair))


def test_errors_name_the_wrong_file(authority: Authority, tmp_path: Path) -> None:
    pair, other = authority.issue("node"), authority.issue("other")
    cert, key, ca = files_of(pair)
    half = tmp_path / "half"
    half.write_bytes(pair.cert.read_bytes()[:200])
    wrong = {
        f"cannot read {tmp_path}/absent": Files(str(tmp_path / "absent"), key, ca),
        "node.key contains no certificate": Files(key, key, ca),
        "node.crt contains no private key": Files(cert, cert, ca),
        "does not belong to the certificate": Files(cert, str(other.key), ca),
        "node.key contains no certificate of an authority": Files(cert, key, key),
        f"cannot use the certificate in {half}": Files(str(half), key, ca),
    }
    for message, files in wrong.items():
        with pytest.raises(RequestError) as failure:
            loaded(files)
        assert message in failure.value.text


def test_intermediate_authority(tmp_path: Path) -> None:
    """cert-manager writes the certificate of the authority that it uses to `ca.crt`, which is often an intermediate one."""
    root = Authority(tmp_path / "root", "root")
    middle = Authority(tmp_path / "middle", "middle", parent=root)
    pair = middle.issue("node")
    only_middle = loaded(files_of(pair)).latest()
    pair.cert.write_bytes(pair.cert.read_bytes() + middle.cert.read_bytes())
    only_root = loaded(Files(str(pair.cert), str(pair.key), str(root.cert))).latest()
    assert handshake(only_middle.server, only_middle.client)
    assert handshake(only_root.server, only_root.client)


def test_key_that_is_renewed_after_its_certificate(
    authority: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    files = Files(*(str(tmp_path / name) for name in ("cert", "key", "ca")))

    def copy(pair: Pair, *names: str) -> None:
        for name in names:
            shutil.copyfile(getattr(pair, name), tmp_path / name)

    copy(authority.issue("first"), "cert", "key", "ca")
    certificates = loaded(files)
    first = certificates.latest()
    second = authority.issue("second")
    copy(second, "cert")
    for _ in range(3):
        certificates.reload()
    assert certificates.latest() is first
    assert caplog.text.count("the previous certificates stay in force") == 1
    copy(second, "key")
    certificates.reload()
    newest = certificates.latest()
    assert newest is not first
    subject = handshake(newest.server, first.client)["subject"]
    assert subject == ((("commonName", "second"),),)


def test_volume_of_kubernetes(authority: Authority, tmp_path: Path) -> None:
    volume = SecretVolume(tmp_path / "tls", authority.issue("first"))
    certificates = loaded(volume.files)
    first = certificates.latest()
    certificates.reload()
    assert certificates.latest() is first
    volume.renew(authority.issue("second"))
    certificates.reload()
    assert certificates.latest() is not first


def test_log_warns_before_a_certificate_ends(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = Authority(tmp_path / "long", "long", days_left=100)
    volume = SecretVolume(tmp_path / "tls", authority.issue("node", days_left=30))
    certificates = loaded(volume.files)
    warnings = EndWarnings(certificates)
    warnings.check()
    assert "ends at" not in caplog.text
    for days_left, text in ((13, "ends at"), (-1, "other programs reject it")):
        volume.renew(authority.issue("node", days_left=days_left))
        certificates.reload()
        for _ in range(3):
            warnings.check()
        assert caplog.text.count(text) == 1


def test_names_of_hosts() -> None:
    certificate = {
        "subjectAltName": (
            ("DNS", "*.Brokers.example"),
            ("DNS", "meta1"),
            ("IP Address", "10.0.0.1"),
            ("DNS", "10.0.0.2"),
        )
    }
    assert [
        host
        for host in ("a.brokers.example", "META1", "10.0.0.1")
        if not names_host(certificate, host)
    ] == []
    assert [
        host
        for host in ("brokers.example", "a.b.brokers.example", "meta2", "10.0.0.2")
        if names_host(certificate, host)
    ] == []
