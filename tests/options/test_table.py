"""One test for each cell of the table in docs/reference/options.md, for a message and for a task. The page explains its words."""

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import pytest

from broker_node.installed import COMMANDS
from broker_node.mailbox.reading.ack_processor import Outcome
from mq9.client.data import wire
from mq9.errors import RequestError
from mq9.protocol import options as table
from mq9.protocol.attempts import Attempts
from mq9.protocol.task_states import TaskState
from tests.options.columns import EVENTS
from tests.options.rows import OPTIONS
from tests.options.trial import PLAIN, TASK, OptionTrial, opened

DOCS: Final = Path(__file__).parents[2] / "docs" / "reference"
PAGE: Final = (DOCS / "options.md").read_text()
DECISIONS: Final = ("yes", "reset", "over", "refused", "lost", "rejected")


def _table(heading: str) -> list[list[str]]:
    """The cells of the first table after a heading, without the line below its header."""
    table = re.search(r"(?m)(^\|.*\n)+", PAGE.partition(f"## {heading}\n")[2])
    assert table is not None
    header, _, *rows = (
        [cell.strip() for cell in line.split("|")[1:-1]] for line in table[0].splitlines()
    )
    return [header, *rows]


_HEADER, *_ROWS = _table("The table")
TABLE: Final = {
    (row[0], event): cell for row in _ROWS for event, cell in zip(_HEADER[1:], row[1:], strict=True)
}


def cells(*decisions: str) -> list[tuple[str, str, str]]:
    """Option, event and kind. If they have no kind in common, a client tries it with a task."""
    return [
        (option, event, kind)
        for (option, event), decision in TABLE.items()
        if decision in decisions
        for kind in [each for each in OPTIONS[option].kinds if each in EVENTS[event].kinds]
        or [TASK]
    ]


def few_quick(cases: list[tuple[str, str, str]]) -> list[object]:
    """`make test` has each option, event and kind once, except the events that need the registry or another port."""
    quick, seen = set(), set()
    for new_values in (3, 2, 1):
        for each in cases:
            if len(set(enumerate(each)) - seen) >= new_values and not EVENTS[each[1]].is_slow:
                quick.add(each)
                seen.update(enumerate(each))
    return [
        each if each in quick else pytest.param(*each, marks=pytest.mark.slow) for each in cases
    ]


@asynccontextmanager
async def scene_for(
    option: str, event: str, kind: str, directory: Path, *, is_control: bool = False
) -> AsyncIterator[OptionTrial]:
    async with opened(kind, OPTIONS[option].sending, OPTIONS[option].settings, directory) as scene:
        if is_control:
            scene.sending = PLAIN
        await scene.open_site("us", EVENTS[event].peers, is_cluster=EVENTS[event].is_cluster)
        yield scene


async def applies(
    option: str, event: str, kind: str, directory: Path, *, is_control: bool = False
) -> bool:
    async with scene_for(option, event, kind, directory, is_control=is_control) as scene:
        await EVENTS[event].happen(scene)
        if TABLE[option, event] == "reset":
            is_resumed = (event, kind) == ("redrive", TASK)  # no second message enters its session
            scene.sent_s, scene.attempts, scene.copies = scene.now_s, 0, 1 if is_resumed else 2
        return await OPTIONS[option].applies(scene)


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("options")


@pytest.mark.anyio
@pytest.mark.parametrize(("option", "event", "kind"), few_quick(cells("yes", "reset")))
async def test_option_applies_after_the_event(
    option: str, event: str, kind: str, directory: Path
) -> None:
    assert await applies(option, event, kind, directory)


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("option", "event", "kind"),
    [each for each in cells("yes", "reset") if each[1] in ("restart", "replacement")],
)
@pytest.mark.slow
async def test_probe_fails_without_the_option(
    option: str, event: str, kind: str, directory: Path
) -> None:
    """The control. It also shows that a message inherits nothing from the one that it replaces."""
    assert not await applies(option, event, kind, directory, is_control=True)


@pytest.mark.anyio
@pytest.mark.parametrize(("option", "event", "kind"), cells("over"))
async def test_delay_does_not_begin_again(
    option: str, event: str, kind: str, directory: Path
) -> None:
    async with scene_for(option, event, kind, directory) as scene:
        await EVENTS[event].happen(scene)
        assert await scene.is_waiting()


@pytest.mark.anyio
@pytest.mark.parametrize(("option", "event", "kind"), cells("refused"))
async def test_sender_gets_an_error(option: str, event: str, kind: str, directory: Path) -> None:
    async with scene_for(option, event, kind, directory) as scene:
        with pytest.raises(
            RequestError,
            match=r"not possible|cannot|exclude each other|stay in one|needs a mailbox of this",
        ):
            await EVENTS[event].happen(scene)
        scene.advance(10)
        assert not await scene.is_waiting()


@pytest.mark.anyio
@pytest.mark.parametrize(("option", "event", "kind"), cells("lost"))
async def test_message_arrives_without_the_option(
    option: str, event: str, kind: str, directory: Path
) -> None:
    async with scene_for(option, event, kind, directory) as scene:
        await EVENTS[event].happen(scene)
        assert await scene.is_waiting()
        assert not await OPTIONS[option].applies(scene)


@pytest.mark.anyio
@pytest.mark.parametrize(("option", "event", "kind"), few_quick(cells("rejected")))
async def test_agent_does_not_get_the_message(
    option: str, event: str, kind: str, directory: Path
) -> None:
    async with scene_for(option, event, kind, directory) as scene:
        await EVENTS[event].happen(scene)
        assert (scene.attempts, await scene.fetch()) == (0, [])


# --- The table is complete ------------------------------------------------------------------------------------------


def test_each_cell_has_a_decision() -> None:
    assert list(TABLE) == [(option, event) for option in OPTIONS for event in EVENTS]
    assert set(TABLE.values()) <= set(DECISIONS)
    # each has a control
    assert {option for option, event, _ in cells("yes") if event == "restart"} == OPTIONS.keys()


def test_each_exception_is_on_the_page_of_its_feature() -> None:
    """Each has a reason, and the section that the reason links to links back."""
    listed: dict[tuple[str, str], str] = {}
    for event, options, decision, reason in _table("Exceptions")[1:]:
        listed |= {(option, event): decision for option in options.split(", ")}
        [(page, anchor)] = re.findall(r"\]\(([\w./-]+\.md)#([\w-]+)\)", reason)
        sections = {
            each.partition("\n")[0].lower().replace(".", "").replace(" ", "-"): each
            for each in re.split(r"\n#+ ", (DOCS / page).read_text())
        }
        assert "options.md#exceptions)" in sections[anchor], f"{page}#{anchor}"
    assert listed == {
        cell: decision
        for cell, decision in TABLE.items()
        if decision in ("refused", "lost", "rejected")
    }


# What neither is an option of a message, nor changes or copies one.
OTHERS: Final = """
    headers msg_id msg-id idempotency_id needs_cleaning has_unknown task attempts
    done working submitted completed
    MSG.SEND MAILBOX.MSG OBJECT.PUT TASKGROUP.CREATE MSG.FETCH MSG.ACK MSG.DONE MSG.MOVE TASK.MOVE TASK.EMIT TASK.DELETE
    MSG.QUERY OBJECT.GET TASK.GET TASK.LIST TASK.STREAM TASKGROUP.GET SCHEDULE.LIST SCHEDULE.PAUSE SCHEDULE.REMOVE
    MAILBOX.PURGE SCHEDULE.RUN PEER.PURGE MAILBOX.PAUSE MAILBOX.RESUME debounce
    MAILBOX.CREATE MAILBOX.INFO MAILBOX.LS MAILBOX.LIST MAILBOX.REMOVE GROUP.REMOVE WEBHOOK.SET WEBHOOK.GET WEBHOOK.REMOVE
    AGENT.REGISTER AGENT.REPORT AGENT.UNREGISTER AGENT.DISCOVER ACCESS.GET ACCESS.SET AUDIT.READ PEER.HELLO PEER.STATUS
    TASK.SUBMIT TASK.TREE AGENT.RESOLVE AGENT.ROUTE TASK.FLOWS TASK.FIND MAILBOX.MATCH
    ACCESS.CHECK AGENT.KEEPALIVE WAIT.END TASK.STEPS TASK.SIGNALS TASK.TOKEN TENANT.STATE
    TASK.HISTORY TASK.USAGE TASK.RESUME TASK.DECIDE TASK.COUNT TASK.BULK signal
    AGENT.EXCLUDE AGENT.WATCH MAILBOX.WATCH
    inherit_priority inherit-priority inherits_priority plain
    use_existing use-existing uses_existing input-digest input_digests
"""


def test_each_option_and_event_of_the_product_is_known() -> None:
    """A new argument of `send`, header, command, outcome or state needs a row, a column, or a place in OTHERS."""
    header_names = [option.header.removeprefix("mq9-") for option in table.OPTIONS]
    product = {
        *wire.SendOptions.__annotations__,
        *header_names,
        *table.SendOptions.__struct_fields__,
        *Attempts._fields,
        *[command.name for command in COMMANDS.values()],
        *Outcome,
        *TaskState,
    }
    known = set(OTHERS.split()) | {
        cause for event in EVENTS.values() for cause in event.causes.split()
    }
    for option in OPTIONS.values():
        known |= {*option.sending.options, *option.headers.split(), *option.fields.split()}
    assert sorted(product - known) == []
