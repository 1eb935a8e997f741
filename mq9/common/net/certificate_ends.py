"""Warns in the log before the certificates of a server end, once a day."""

import logging
import time
from collections.abc import Iterator
from typing import Any, Final

from cryptography import x509

from mq9.common.config.limits import CERTIFICATE_WARNING_DAYS
from mq9.common.net.certificates import Contents, Renewed

log = logging.getLogger("mq9.tls")

DAY_S: Final = 86400.0


class EndWarnings:
    """Logs the certificate expiry warnings of one process.

    Servers call `check` often, so renewed files are loaded even without new connections.
    """

    def __init__(self, *certificates: Renewed[Any]) -> None:
        # what was examined, and when the next examination is due
        self._known: dict[Renewed[Any], tuple[Contents, float]] = {}
        self._certificates = certificates

    def check(self) -> None:
        """Examine files that have changed, and each file once a day."""
        for each in self._certificates:
            each.latest()
            contents, due_s = self._known.get(each, (None, 0.0))
            if each.contents is not contents or time.monotonic() >= due_s:
                self._known[each] = each.contents, time.monotonic() + DAY_S
                for path, end_s in _ends(each):
                    _warn(path, end_s)


def _ends(certificates: Renewed[Any]) -> Iterator[tuple[str, float]]:
    """Yield the path and the expiry time of the certificate file and of the CA file.

    A chain expires with its earliest certificate, and a set of authorities with its latest.
    """
    files, contents = certificates.files, certificates.contents
    if contents.cert:
        yield (
            files.cert,
            min(_end_s(each) for each in x509.load_pem_x509_certificates(contents.cert)),
        )
    if contents.ca:
        yield files.ca, max(_end_s(each) for each in x509.load_pem_x509_certificates(contents.ca))


def _end_s(certificate: x509.Certificate) -> float:
    return certificate.not_valid_after_utc.timestamp()


def _warn(path: str, end_s: float) -> None:
    days = (end_s - time.time()) / DAY_S
    end = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(end_s))
    if days < 0:
        log.error(
            "the certificate in %s ended at %s: other programs reject it. Replace the file",
            path,
            end,
        )
    elif days < CERTIFICATE_WARNING_DAYS:
        log.warning("the certificate in %s ends at %s: replace the file before", path, end)
