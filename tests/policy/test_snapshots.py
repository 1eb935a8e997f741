"""The content policy reads a snapshot that is an object, and does not stop a task because of its long input."""

from typing import Any

from mq9.common.config.limits import (
    OBJECT_PART_BYTES_MAX,
    PAYLOAD_BYTES_HARD_MAX,
    POLICY_SEARCH_BYTES_MAX,
)
from tests.access.ways import TargetMailbox
from tests.mailbox.tasks.journals import save
from tests.mailbox.writing.large_files import File
from tests.policy.samples import CARD
from tests.policy.ways import site  # noqa: F401  # a fixture


def test_lines_read_a_large_snapshot(site: TargetMailbox) -> None:  # noqa: F811  # the fixture
    site.grant("eve may send target", "eve may receive target")
    site.eve.send("target", b"job", task="new")
    message = site.fetch("target", fence=True)

    def findings(line: str, content: bytes) -> Any:
        site.grant("eve may send target", "eve may receive target", f"check target {line}")
        parts = tuple(
            content[start : start + OBJECT_PART_BYTES_MAX]
            for start in range(0, len(content), OBJECT_PART_BYTES_MAX)
        )
        reply = save(site.eve, message, File("target", parts).put(site.eve))
        return reply["findings"] if reply["error"] else {}

    blank = b" " * POLICY_SEARCH_BYTES_MAX
    assert findings("card=reject", b'"%b"' % (blank * 2)) == {}
    assert findings("card=reject", b'"%b%b %b"' % (blank[:-9], CARD.encode(), blank)) == {"card": 1}
    assert findings("card=reject", b'"%b"' % (b" " * PAYLOAD_BYTES_HARD_MAX)) == {"partial": 1}
    assert findings("unsealed=reject", b'{"$sealed":"1 %b"}' % blank) == {}
    assert findings("unsealed=reject", b'"%b"' % blank) == {"unsealed": 1}
