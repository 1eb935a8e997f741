"""The file with the recorded results of RabbitMQ, and the digest of one result."""

from hashlib import sha256
from pathlib import Path

RECORDED = Path(__file__).with_name("recorded.txt")  # line n has the digest for the seed n


def digest_of(lines: list[str]) -> str:
    return sha256("\n".join(lines).encode()).hexdigest()[:12]
