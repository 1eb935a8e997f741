"""The broker remembers which commands a client may use, and decides the same as without its memory."""

from pathlib import Path

import pytest

from broker_node.access.rules.principal import Identity, Principal
from mq9.testing.broker import InProcessBroker

PLANNER = Identity(Principal("planner"), "none", "")
MESSAGES = (
    (b"x", "normal"),
    (b"x", "normal"),
    (b"x", "urgent"),
    (b"x" * 2048, "urgent"),
    (b"x", "normal"),
)


@pytest.mark.parametrize(
    ("lines", "permitted"),
    [
        ("planner may send box", "11111 11111"),
        ("planner may send other", "00000 00000"),
        ("planner may send box until={end}", "11111 00000"),
        ("planner may send box\nplanner never send box until={end}", "00000 11111"),
        ("planner may send box\nplanner never send box max-bytes=1KiB", "11101 11101"),
        ("planner may send box rate=2/s", "11000 11000"),
        ("planner may send box priority=urgent", "00110 00110"),
        ("planner may send box\nplanner never send box priority=urgent until={end}", "11001 11111"),
    ],
)
@pytest.mark.parametrize("forgets", [False, True])
def test_repeated_commands(tmp_path: Path, lines: str, permitted: str, *, forgets: bool) -> None:
    path = tmp_path / "access"
    path.write_text("")
    broker = InProcessBroker(access_file=str(path), embedding="none")
    broker.client().command("MAILBOX.CREATE", {"name": "box"})
    control = broker.broker.access
    # half a minute after the start of the clock
    control.load(lines.format(end="2027-01-15T08:00:30"))
    client = broker.client()
    results = []
    for _ in range(2):
        for payload, priority in MESSAGES:
            if forgets or client.access is None:
                client.access = control.access_of(PLANNER, "192.0.2.1")
            results.append("0" if client.send("box", payload, priority=priority)["error"] else "1")
        results.append(" ")
        broker.advance(60)
    assert "".join(results).strip() == permitted
    broker.close()


def test_corrected_clock_changes_decisions(tmp_path: Path) -> None:
    """The clock was a day ahead, so the grant seemed to have ended. Messages are not concerned."""
    path = tmp_path / "access"
    path.write_text("planner may send box until=2027-01-15T09:00")
    broker = InProcessBroker(access_file=str(path), embedding="none")
    broker.client().command("MAILBOX.CREATE", {"name": "box"})
    control, client = broker.broker.access, broker.client()

    def check_again() -> None:
        client.access = control.access_of(PLANNER, "192.0.2.1")

    control.on_changed = check_again
    results = []
    for shift_s in (86_400, 0, 86_400):
        broker.clock.shift_ms = shift_s * 1000
        control.on_time_jumped()
        results += [client.send("box", b"x", ttl=60).get("code", "") for _ in range(2)]
    assert results == ["FORBIDDEN", "FORBIDDEN", "", "", "FORBIDDEN", "FORBIDDEN"]
    assert len(broker.client().command("MSG.QUERY.box")["messages"]) == 2
    broker.close()


def test_owner_of_a_new_mailbox_decides(tmp_path: Path) -> None:
    """The address is the same, and its owner is another one."""
    (tmp_path / "access").write_text("planner may manage $mailboxes")
    broker = InProcessBroker(access_file=str(tmp_path / "access"), embedding="none")
    client = broker.client()
    client.access = broker.broker.access.access_of(PLANNER, "192.0.2.1")
    address = client.command("MAILBOX.CREATE")["mail_address"]
    assert [client.send(address, b"x")["error"] for _ in range(2)] == ["", ""]
    assert client.command(f"MAILBOX.REMOVE.{address}")["error"] == ""
    name = address.partition("~")[0]
    other = broker.client()
    assert other.command("MAILBOX.CREATE", {"name": f"{name}~{'x' * 26}"})["error"] == ""
    assert client.send(address, b"x")["code"] == "MAILBOX_NOT_FOUND"
    broker.close()
