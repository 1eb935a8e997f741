"""Admits clients with the operator key (mq9/access/operator_key.py), and revokes replaced keys.

While a client may be using the key, the broker reads its file at each tick, and disconnects the
clients whose key is gone, as after the removal of an API key. Such connections never move to
another broker, which would not notice the deletion. If the file cannot be read for another reason
than its absence, they stay.
"""

import hashlib
import hmac
from pathlib import Path
from typing import Final

from broker_node.access.rules.policy import LOCAL_OPERATOR
from broker_node.access.rules.principal import Identity
from mq9.access import login_codes
from mq9.access.operator_key import FILE, PREFIX, Binding, proof_of

_BYTES_MAX: Final = 256  # of the file


def has_operator_key(identity: Identity) -> bool:
    """Return whether a client has logged in with the operator key of some broker."""
    return identity.method == LOCAL_OPERATOR.method


def identity_for_relay(identity: Identity) -> Identity:
    """Return the identity for a relayed request. Only this broker can check its operator key."""
    return LOCAL_OPERATOR if has_operator_key(identity) else identity


class OperatorLogins:
    """The logins with the operator key of one broker. Each lasts while the file has its key.

    The identity of such a client has a digest of its key as the `credential`.
    """

    def __init__(self, data_dir: Path) -> None:
        self._file = data_dir / FILE
        self._admitted: set[str] = set()  # the digests of the keys that clients may be using

    def admit(self, token: str) -> Identity | None:
        """Return the identity of a client with this token, or None if it is not the key."""
        if not token.startswith(PREFIX):
            return None
        digest = _digest(token.encode("utf-8", "surrogatepass"))
        try:
            if not hmac.compare_digest(digest, self._read_digest()):
                return None
        except OSError:
            return None
        self._admitted.add(digest)
        return LOCAL_OPERATOR._replace(credential=digest)

    def admit_proof(self, token: str, binding: Binding) -> Identity | None:
        """Return the identity of a client whose token proves the key for this very connection."""
        try:
            key = self._read_key()
        except OSError:
            return None
        if not (token.isascii() and hmac.compare_digest(token, proof_of(key, binding))):
            return None
        return self.admit(key.decode(errors="replace"))

    def key_for_code(self, code: str, now_s: float) -> str | None:
        """Use up the code of a link. Return the key, or None if the code is not valid."""
        try:
            key = self._read_key().decode(errors="replace")
        except OSError:
            return None
        return key if login_codes.redeem(self._file.parent, key, code, now_s) else None

    def _read_key(self) -> bytes:
        with self._file.open("rb") as file:
            return file.read(_BYTES_MAX)

    def is_current(self, identity: Identity) -> bool:
        """Return whether `revoke_old_keys` has not revoked the key of this identity.

        An identity without a credential comes from another broker, which checks its own key.
        """
        return not identity.credential or identity.credential in self._admitted

    def revoke_old_keys(self) -> bool:
        """Revoke the keys that the file does not have any more. Return whether there were any."""
        if not self._admitted:
            return False
        try:
            old_keys = self._admitted - {self._read_digest()}
        except OSError:
            # A lack of file descriptors, for example, must not lock the operator out.
            return False
        self._admitted -= old_keys
        return bool(old_keys)

    def _read_digest(self) -> str:
        """Return the digest of the present key, or "" if there is none. Raises OSError."""
        try:
            return _digest(self._read_key())
        except FileNotFoundError:
            return ""


def _digest(key: bytes) -> str:
    return hashlib.sha256(key).hexdigest()
