"""Grants, the content policy and the audit log treat a burst with options like single SENDs."""

from contextlib import closing
from pathlib import Path

import pytest

from broker_node.access.rules.principal import Identity, Principal
from mq9.testing.broker import header_block
from tests.mailbox.audit_events import audited, events
from tests.policy.samples import AWS_KEY, CARD, IBAN

ORDINARY = [(header_block(key="k", ttl=600, tags="a"), payload) for payload in (b"1", b"2")]
SUSPECTS = [
    (header_block(key="k"), CARD.encode()),
    (header_block(key=CARD), b"x"),
    (header_block(tags="a"), IBAN.encode()),
    (header_block(key="k"), AWS_KEY.encode()),
    (header_block(priority="critical"), b"x"),
]


def outcome(access_file: Path, runs: list[list[tuple[bytes, bytes]]]) -> list[object]:
    with closing(audited(access_file=str(access_file))) as broker:
        client = broker.client()
        client.access = broker.broker.access.access_of(Identity(Principal("eve"), "key", ""), "")
        for name in ("box", "review"):
            client.command("MAILBOX.CREATE", {"name": name})
        replies = [reply for run in runs for reply in client.send_run("box", run)]
        assert any(reply["error"] for reply in replies)
        audited_ids = [
            (msg_id, event["user"], event.get("detail"))
            for event in events(broker)
            for first, last in event.get("msg_ids", ())
            for msg_id in range(first, last + 1)
        ]
        assert audited_ids
        return [replies, audited_ids, client.command("MSG.QUERY.box")]


@pytest.mark.parametrize(
    "lines",
    [
        "anyone may send > priority=normal",
        "anyone may send >\ncheck box card=reject iban=tag secret=quarantine into=review",
    ],
    ids=["grant", "policy"],
)
def test_burst_with_options_is_like_single_sends(tmp_path: Path, lines: str) -> None:
    access_file = tmp_path / "access"
    access_file.write_text(f"anyone may manage, receive >\n{lines}")
    runs = [ORDINARY, *([*ORDINARY, suspect] for suspect in SUSPECTS)]
    singles = [[message] for run in runs for message in run]
    assert outcome(access_file, runs) == outcome(access_file, singles)
