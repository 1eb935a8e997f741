"""Requests that are much work for a parser."""

from typing import Final

from bench.attacks.target import Attack, repeat, request

_NEVER: Final = {
    "name": "never",
    "cron": f"0 0 0 */31,{'1W,' * 70}2W * mon#5",
    "message": {"payload": "x"},
}

ATTACKS: Final[dict[str, Attack]] = {
    "cron expression with 70 moving days": repeat(request("SCHEDULE.SET.box0", _NEVER) * 20),
    "JSON with 400,000 brackets": repeat(
        request("MSG.QUERY.box0", b'{"x":[%b0]}' % (b'"[",[],' * 140_000))
    ),
}
