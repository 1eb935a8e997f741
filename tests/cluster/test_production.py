"""A cluster under load loses machines and rotates its secrets, and its clients only retry."""

from pathlib import Path

import pytest

from tests.cluster.losses import lose_broker, replace_meta_leader
from tests.cluster.production import production
from tests.cluster.rotations import rotate_all_secrets

pytestmark = [pytest.mark.anyio, pytest.mark.long]


@pytest.mark.timeout(900)
async def test_operations_need_no_downtime(tmp_path: Path) -> None:
    async with production(tmp_path) as site:
        await lose_broker(site)
        await replace_meta_leader(site)
        await rotate_all_secrets(site)
