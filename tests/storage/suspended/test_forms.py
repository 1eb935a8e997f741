"""Tasks that an earlier release has suspended in explicit forms finish, and repeat no step."""

from pathlib import Path
from typing import Any, Final

import pytest

import mq9
from tests.storage.suspended.forms import FORMS, FormShop
from tests.storage.suspended.programs import HOUR_S
from tests.storage.suspended.recording import names, needs_this_machine, serve

pytestmark = [pytest.mark.anyio, pytest.mark.slow, needs_this_machine]

# What each form returns, and the steps that it still runs.
ENDINGS: Final[dict[str, tuple[Any, list[str]]]] = {
    "timeout_in_time": ("new accept offer", ["accept offer"]),
    "timeout_expired": ("new withdraw offer", ["withdraw offer"]),
    "sleeping_items": (["new store 1", "new store 2"], ["store 1", "store 2"]),
    "approval_expired": (False, []),
}


@pytest.mark.parametrize("name", names("forms"))
async def test_forms_continue_after_their_waits(name: str, tmp_path: Path) -> None:
    with serve(name, tmp_path, downtime_s=2 * HOUR_S) as recording:
        for program in FORMS:
            shop = FormShop(program, is_old=False)
            outcome, steps = ENDINGS[program]
            async with mq9.connect(recording.url) as client, shop.working(client):
                result = await client.task(recording.notes[program]).result(timeout_s=60)
            assert result == ["old reserve tea", outcome, "new ship tea"]
            assert sorted(shop.calls) == sorted([*steps, "ship tea"])
