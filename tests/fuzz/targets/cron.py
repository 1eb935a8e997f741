"""A zone, a time and a cron expression: they are refused, or the times of the expression grow."""

from broker_node.base.cron import Cron, parse_cron, parse_zone
from mq9.errors import RequestError

ZONES = (
    "UTC",
    "Europe/Berlin",
    "America/Santiago",
    "Australia/Lord_Howe",
    "Pacific/Apia",
    "Africa/Casablanca",
)
SEEDS = [
    b"1|1792888200|*/5 2 * * *",
    b"1|1774744200|30 2 * * sunday,mon-fri",
    b"2|1788660000|@daily",
    b"3|1775312000|0 /15 22-2/2 ? nov-feb friL",
    b"4|1325152800|0 0 12 15W,L-2,L-3W,LW * ? 2011-2040/3,2199",
    b"5|1800000000|1,2 0 0 29 2 mon#5",
    b"Europe/berlin|0|0 0 L 1-12/2 5-0",
]


def check(data: bytes) -> None:
    zone, time, text = (*data.split(b"|", 2), b"", b"")[:3]
    try:
        expression = parse_cron(text.decode(errors="replace"))
        name = (
            ZONES[int(zone) % len(ZONES)]
            if zone.isdigit()
            else parse_zone(zone.decode(errors="replace"))
        )
    except RequestError:
        return
    cron, start_s = Cron(expression, name), int(time) % 2**33 if time.isdigit() else 0
    if first_s := cron.after(start_s):
        assert first_s > start_s
        assert cron.after(first_s - 1) == first_s
        assert cron.latest(first_s, first_s) == first_s
