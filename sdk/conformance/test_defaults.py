"""All clients have the defaults of one table."""

import json
from pathlib import Path

import pytest

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(120, func_only=True)]

TABLE = json.loads((Path(__file__).parent / "vectors" / "defaults.json").read_text())


async def test_defaults(sdk):
    """C19: a client has the defaults of the table, except those that it lists with a reason."""
    exceptions = {
        each["key"]: each["value"]
        for each in TABLE["exceptions"]
        if sdk.language in each["clients"] and each["reason"]
    }
    assert await sdk.call("", "defaults") == TABLE["defaults"] | exceptions
