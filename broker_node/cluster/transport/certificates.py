"""The certificates that this broker uses for other brokers and the meta service."""

from mq9.common.config.settings import Settings
from mq9.common.net.certificates import ClusterTls, Files, Renewed, cluster_tls


def cluster_certificates(settings: Settings) -> Renewed[ClusterTls] | None:
    """Return the certificates, or None without TLS. Raises INVALID_REQUEST for an unusable file."""
    return cluster_tls(
        Files(settings.cluster_tls_cert, settings.cluster_tls_key, settings.cluster_tls_ca)
    )
