"""The TLS context of the client listeners, made from the settings."""

import ssl

from mq9.common.config.settings import Settings
from mq9.common.net.certificates import Contents, Files, Renewed
from mq9.errors import error


def server_certificates(settings: Settings) -> Renewed[ssl.SSLContext] | None:
    """Return the TLS context for clients, which follows renewals of its files; None without TLS.

    It accepts TLS 1.2 and newer. With `tls_verify`, a client must present a certificate signed by
    `tls_ca`; otherwise the broker does not request one. Raises INVALID_REQUEST if the settings
    contradict each other or a file cannot be used.
    """
    if not settings.tls_cert:
        if settings.tls_key or settings.tls_ca or settings.tls_verify:
            raise error(
                "INVALID_REQUEST", reason="--tls-key, --tls-ca and --tls-verify need --tls-cert"
            )
        return None
    if settings.tls_verify and not settings.tls_ca:
        # Without authorities, OpenSSL would accept no client. With those of the system, it would
        # accept nearly everyone.
        raise error("INVALID_REQUEST", reason="--tls-verify needs --tls-ca")

    def make_context(files: Files, _: Contents) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        files.load_into(context)
        if settings.tls_verify:
            context.verify_mode = ssl.CERT_REQUIRED
        return context

    return Renewed(Files(settings.tls_cert, settings.tls_key, settings.tls_ca), make_context)
