"""A schedule follows the newer of two time zone databases."""

import zoneinfo
from datetime import datetime, timedelta
from importlib.resources import files

import pytest

from broker_node.base.cron import parse_cron
from broker_node.features.schedules.store import Times
from mq9.common.base.time_zones import time_zone

# The system of the test claims that Berlin has the time of Tokyo.
SYSTEM, PACKAGE = timedelta(hours=9), timedelta(hours=1)


def use_system_zones(folders):
    zoneinfo.reset_tzpath(folders)
    zoneinfo.ZoneInfo.clear_cache(only_keys=["Europe/Berlin"])
    time_zone.cache_clear()


@pytest.fixture
def system(tmp_path):
    (tmp_path / "Europe").mkdir()
    tokyo = files("tzdata.zoneinfo").joinpath("Asia/Tokyo").read_bytes()
    (tmp_path / "Europe/Berlin").write_bytes(tokyo)
    use_system_zones([str(tmp_path)])
    yield tmp_path
    use_system_zones(None)


@pytest.mark.parametrize(
    ("file", "first_line", "offset"),
    [
        ("tzdata.zi", "# version 2020a", PACKAGE),
        ("tzdata.zi", "# version unknown", PACKAGE),
        ("README", "no version", PACKAGE),
        ("tzdata.zi", "# version 2999a-rearguard", SYSTEM),
        ("+VERSION", "2999a", SYSTEM),
    ],
)
def test_newer_rules_count(system, file, first_line, offset):
    (system / file).write_text(f"{first_line}\n")
    assert datetime(2028, 1, 15, tzinfo=time_zone("Europe/Berlin")).utcoffset() == offset


@pytest.mark.parametrize(
    ("cron", "planned", "postponed"),
    [
        ("0 9 * * *", "08:00", "09:00"),
        ("0 9 * * *", "09:00", None),
        ("0 9 * * *", "10:00", None),  # It is late, and must not be lost.
        ("0 9,11 * * *", "10:00", None),
        ("0 * * * *", "09:00", None),
    ],
)
def test_run_planned_with_old_rules_is_not_repeated(cron, planned, postponed):
    def time_ms(text):
        return 1000 * int(datetime.fromisoformat(f"2027-01-05T{text}+09:00").timestamp())

    times = Times(parse_cron(cron), zone="Asia/Tokyo")
    assert times.postponed(time_ms(planned)) == (time_ms(postponed) if postponed else 0)
