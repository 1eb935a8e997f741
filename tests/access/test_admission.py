"""`admit` stays the only entrance, and no origin or fast path ignores an option. The cases are generated from the options."""

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, Final

import pytest
from msgspec.structs import replace

from broker_node.access.rules.principal import Author
from broker_node.mailbox.operations.sends import is_simple_task
from broker_node.mailbox.writing import admission
from broker_node.mailbox.writing.admission import CLIENT, NewMessage, Offer, Origin, admit
from broker_node.mailbox.writing.writer import is_plain
from mq9.errors import Mq9Error
from mq9.protocol import broker_headers
from mq9.protocol import options as table
from mq9.protocol.headers import parse_send_headers, plain_idempotency_id
from mq9.protocol.message import StoredMessage
from mq9.protocol.options import NO_OPTIONS, SendOptions
from mq9.testing.broker import InProcessBroker, header_block

BROKER: Final = Path(__file__).parents[2] / "broker_node"
ADMISSION: Final = "mailbox/writing/admission.py"
FIELDS: Final = SendOptions.__struct_fields__
NO_OPTION: Final = ("needs_cleaning", "has_unknown")  # These fields describe the header block.
ORDINARY: Final = sorted({*NO_OPTION, *[option.fields for option in table.ORDINARY]})


def _sample(option: table.Option) -> dict[str, Any]:
    pairs = [(option.header, option.example), *([option.needs] if option.needs else [])]
    return {name.removeprefix("mq9-").replace("-", "_"): value for name, value in pairs}


# Headers that set each field.
SAMPLES: Final = {
    name: _sample(option) for option in table.OPTIONS for name in option.fields.split()
}
SAMPLES["needs_cleaning"] = {"to": "forged"}
SAMPLES["has_unknown"] = {"topic": "1"}

# Calls that belong to `admit`, and the other files that may contain them.
CALLS: Final[dict[str, dict[str, str]]] = {
    "NewMessage|tagged|with_tags|quarantine_header": {"policy/marks.py": "it defines them"},
    "cleaned": {"mailbox/tasks/events.py": "removes the context from an input that `admit` passed"},
    "parse_send_headers": {
        "commands/request.py": "the idempotency id of any request",
        "commands/routing/need.py": "to choose the mailbox; the SEND to it passes `admit`",
        "features/federation/addresses.py": "to find the clusters that a stored or new message names",
    },
    "Transfer|without_object": {
        "mailbox/writing/transfers.py": "holds of files, which other clusters cannot read"
    },
    "check_later": {"access/control.py": "the parts of a file"},
    "only_tags": {"mailbox/writing/screening.py": "a step of `admit`"},
    "pack_message|pack_messages|pack_plain_message|stage_part": {
        "base/loops.py": "the loops of runs",
        "mailbox/writing/writer.py": "a `NewMessage`, or a run without options",
        "mailbox/writing/mixed_sends.py": "a run without options",
        "mailbox/reading/reader.py": "shows a replaced message, and stores nothing",
        "mailbox/reading/snapshots.py": "shows a replaced message, and stores nothing",
        "mailbox/writing/delay_queue.py": "a `NewMessage`",
        "protocols/jetstream/streams/stream_writer.py": "the result of `Stream.record_of`",
    },
    "new_message": {
        "protocols/jetstream/streams/stream_trimmer.py": "a marker without content",
        "protocols/jetstream/snapshots/restore.py": "an empty message that is removed at once",
    },
}


@cache
def _called() -> dict[str, set[str]]:
    """The names that each file calls."""
    call = re.compile(r"(?<!def )(?<!class )\b(\w+)\(")
    return {
        path.relative_to(BROKER).as_posix(): set(call.findall(path.read_text()))
        for path in BROKER.rglob("*.py")
    }


@pytest.mark.parametrize("names", CALLS)
def test_only_admission_does_its_steps(names: str) -> None:
    files = {path for path, called in _called().items() if not called.isdisjoint(names.split("|"))}
    assert files
    assert files <= {ADMISSION, *CALLS[names]}


@pytest.fixture(scope="module")
def broker() -> Iterator[InProcessBroker]:
    broker = InProcessBroker(embedding="none")
    broker.client().command("MAILBOX.CREATE", {"name": "box"})
    yield broker
    broker.close()


def _admit(
    broker: InProcessBroker, header: bytes, origin: Origin = CLIENT, author: Author | None = None
) -> NewMessage:
    mailboxes = broker.broker.partition.mailboxes
    return admit(
        mailboxes,
        Offer(origin, mailboxes.find(b"box", None), b"box", header, b"reply", b"x", author),
    )


def _only(name: str) -> SendOptions:
    """Options that differ from the default in this field alone."""
    options = replace(
        NO_OPTIONS, **{name: getattr(parse_send_headers(header_block(**SAMPLES[name])), name)}
    )
    assert options != NO_OPTIONS
    return options


def test_each_field_belongs_to_a_row() -> None:
    assert sorted(SAMPLES) == sorted(FIELDS)


@pytest.mark.parametrize("name", [name for name in FIELDS if name not in ORDINARY])
def test_origin_rejects_what_it_does_not_permit(broker: InProcessBroker, name: str) -> None:
    with pytest.raises(Mq9Error, match="not possible in this test"):
        _admit(
            broker,
            header_block(**SAMPLES[name]),
            Origin(name="this test", permits=(), grant=None, policy=None),
        )


@pytest.mark.parametrize("name", [name for name in ORDINARY if name not in NO_OPTION])
def test_ordinary_option_survives_transfer_and_delay(broker: InProcessBroker, name: str) -> None:
    new = _admit(
        broker,
        header_block(**SAMPLES[name]),
        Origin(name="this test", permits=(), grant=None, policy=None),
    )
    assert new.options == _only(name)
    assert admission.from_transfer(new.transfer()) == new
    delayed = StoredMessage(
        0, 0, new.header, new.options.key, new.options.tags, new.reply, new.payload
    )
    assert (
        admission.from_delayed(broker.broker.partition.mailboxes.find(b"box", None), delayed) == new
    )


_OF_ALL: Final = {"idempotency_id", "needs_cleaning", "capability", "attempts", "start_within_ms"}


@pytest.mark.parametrize("name", FIELDS)
def test_fast_paths_leave_what_they_do_not_name(name: str) -> None:
    assert is_plain(_only(name)) is (
        name in {*_OF_ALL, "reference", "session", "is_imported", "context_bytes", "session_hash"}
    )
    of_tasks = {"task", "tier", "tags", "storage", "uses_existing", "input_digests"}
    assert is_simple_task(_only(name)) is (name in {*_OF_ALL, *of_tasks})
    header = header_block(**{"msg_id": "i"} | SAMPLES[name])
    assert (plain_idempotency_id(header) is not None) is (name == "idempotency_id")  # runs


@pytest.mark.parametrize(
    "form", [b"%b: x", b" %b: x", b"%b \t: x", b"\xc2\xa0%b\x0b: x", b"a: b\n%b: x", b"a: b\r%b: x"]
)
def test_headers_of_the_broker_are_removed_in_every_spelling(
    broker: InProcessBroker, form: bytes
) -> None:
    stream = Origin(name="this test", permits=None, grant=None, policy=None)
    names = [
        f"MQ9-{name.replace('[!-9;-~]*', 'from')}"
        for name in broker_headers.NAMES
        if name != "context"
    ]
    if not form.startswith(b"%"):
        names += ["mq9-task", "mq9-msg-id", "mq9-priority"]
    for origin, more in (
        (CLIENT, []),
        (stream, [f"nats-{name}" for name in broker_headers.OF_STREAMS]),
    ):
        for name in (*names, *more):
            header = b"NATS/1.0\r\n%b\r\nmq9-type: 1\r\nNats-Streams: 2\r\n\r\n" % (
                form % name.encode()
            )
            assert plain_idempotency_id(header) is None or name in more
            stored = _admit(broker, header, origin).header.replace(b"a: b\r\n", b"")
            assert stored == b"NATS/1.0\r\nmq9-type: 1\r\nNats-Streams: 2\r\n\r\n", name
