"""mq9 policy, and the content policy of a real server"""

import json
import urllib.request
from pathlib import Path

import pytest

from tests.cli.conftest import Cli
from tests.conftest import MakeServer
from tests.policy.samples import AWS_KEY, CARD, IBAN

TOKEN = "the token of the operator"
DOCUMENT = "# staff\nuser anna groups=hr certificate=anna\npattern staff-id EMP-[0-9]{6}\n"


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_nothing_but_the_quarantine_has_what_was_found(
    start_server: MakeServer, document: Path, tmp_path: Path, workers: int
) -> None:
    settings = {"workers": workers} if workers > 1 else {}
    server = start_server(
        access_file=str(document),
        token=TOKEN,
        monitor_port=0,
        audit_retention_s=60,
        log_level="debug",
        **settings,
    )
    cli = Cli(server.url)
    cli.env["MQ9_TOKEN"] = TOKEN
    cli.ok("policy", "add", "check > card=tag")
    line = "check > card=reject staff-id=reject iban=tag secret=quarantine into=review.in"
    assert "replaced: check > card=tag" in cli.ok("policy", "add", line).err
    assert "lacks staff-id, iban, secret" in cli("policy", "add", "check > card=tag").err
    assert cli.ok("policy", "list").lines == ["pattern staff-id EMP-[0-9]{6}", line]
    assert cli.ok("grant", "list").lines == []
    assert "unknown kind staff-id" in cli("policy", "remove", "pattern staff-id").err
    cli.ok("mailbox", "create", "box")

    results = [cli("send", "box", text) for text in (f"{CARD} EMP-123456", IBAN, AWS_KEY)]
    assert [each.code for each in results] == [4, 0, 0]
    assert "content policy: card (1), staff-id (1) in the payload" in results[0].err
    assert cli.ok("dlq", "ls", "review.in").lines[0].endswith("secret (1)")
    assert cli.ok("dlq", "redrive", "review.in", "--all").lines == ["1"]
    assert cli.ok("fetch", "box", "--raw", "--group", "g").lines == [IBAN, AWS_KEY]

    audit = cli.ok("audit", "--json").out
    details = {json.loads(each).get("detail") for each in audit.splitlines()}
    assert details >= {"policy tag: iban (1)", "policy quarantine: secret (1)"}
    metrics = "".join(
        urllib.request.urlopen(f"{url}/metrics").read().decode()  # noqa: S310
        for url in server.monitor_urls
    )
    for kind, action in (("card", "reject"), ("iban", "tag"), ("secret", "quarantine")):
        assert f'mq9_policy_findings_total{{action="{action}",kind="{kind}"}} 1.0' in metrics
    cli.ok("policy", "remove", "check >")
    assert cli.ok("policy", "list").lines == ["pattern staff-id EMP-[0-9]{6}"]
    server.stop()
    shown = "".join([audit, metrics, server.log, *(each.out + each.err for each in results)])
    assert [text for text in (CARD, "EMP-123456", IBAN, AWS_KEY) if text in shown] == []
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert (CARD.encode() in stored, IBAN.encode() in stored) == (False, True)
    assert b"policy reject: card (1), staff-id (1)" in stored


def test_file_is_tested_without_a_broker(offline: Cli, document: Path, tmp_path: Path) -> None:
    document.write_text(
        DOCUMENT + "check hr.> staff-id=reject card=tag unless=group:hr\n", "utf-16", newline="\r\n"
    )
    file = tmp_path / "export.csv"
    file.write_text(f"id;card\r\nEMP-123456;{CARD}\r\n", "utf-16")
    test = ("policy", "test", "--access-file", str(document))
    rejected = offline(*test, str(file), "--to", "hr.in")
    assert (rejected.code, rejected.lines[0]) == (1, "reject: card (1), staff-id (1)")
    assert offline.ok(*test, str(file), "--to", "hr.in", "--sender", "anna").lines[0] == "accept"
    assert offline.ok(*test, str(file), "--to", "other").lines == [
        "accept",
        "line: none applies to this address",
    ]
    assert offline.ok(*test, "-", "--to", "hr.in", "--json", stdin=CARD).json["findings"] == {
        "card": 1
    }
    assert "cannot read" in offline(*test, "missing", "--to", "hr.in").err
    assert "--to" in offline(*test, str(file)).err
    # the second one is what the shell leaves of `check > card=reject`
    for words in ("card=reject", "check"):
        assert "single quotes" in offline("policy", "add", words).err


@pytest.mark.slow
def test_addresses_of_other_clusters(start_server: MakeServer, document: Path) -> None:
    document.write_text(
        DOCUMENT + "anna may send >\ncheck $peers.eu.> card=reject\ncheck orders card=tag\n"
    )
    cli = Cli(
        start_server(access_file=str(document), token=TOKEN, cluster_name="us", peers="eu").url
    )
    cli.env["MQ9_TOKEN"] = TOKEN
    for address, grant, action in (
        ("orders@eu", "forbidden", "reject"),
        ("orders@us", "permitted", "tag"),
    ):
        assert cli.ok("grant", "explain", "anna", "send", address).out.startswith(grant)
        assert cli("policy", "test", "-", "--to", address, stdin=CARD).out.startswith(action)
