"""The annotations of a tool can have names that only type checkers import."""

from typing import TYPE_CHECKING

import pytest

from mq9.integrations.recorded import tool
from mq9.testing import simulate

if TYPE_CHECKING:
    from decimal import Decimal

pytestmark = pytest.mark.anyio


async def test_tool_with_a_name_for_type_checkers() -> None:
    @tool
    async def price(item: str, discount: Decimal | None = None) -> str:
        return f"{item}: {discount}"

    async def agent(item: str) -> str:
        return str(await price(item))

    assert (await simulate(agent, "tea")).result == "tea: None"
