"""The commands for schedules: the broker sends a message to a mailbox at given times.

docs/reference/scheduling.md has the rules.
"""

from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta, tzinfo
from typing import Any, Final, Unpack, cast

import msgspec

from mq9.client.data.message import Priority
from mq9.client.data.plain_sends import check_plain_call
from mq9.client.data.times import MOMENT_S_MIN, Duration, moment_s, seconds
from mq9.client.data.wire import (
    AttemptOptions,
    Payload,
    SendOptions,
    check_mailbox,
    check_options,
    encode_message,
    message_fields,
    send_headers,
)
from mq9.client.requests.agent_addresses import finds_agent
from mq9.client.requests.commands import CommandClient
from mq9.errors import error

NAME_DEFAULT: Final = "default"


class ScheduleOptions(AttemptOptions, total=False):
    """The options of a schedule, and those of `send` for its message.

    `timezone` is the IANA name of the time zone of a cron text; the default is UTC. `missed` says
    what happens with runs whose time has passed while the broker was not available: "once" (the
    default), "all" or "skip". With `task`, each run opens a task. With `overlap="skip"`, there is
    no run while the task of the previous one is open.
    """

    name: str
    timezone: str | tzinfo | None
    missed: str | None
    overlap: str | None
    task: bool
    plain: bool
    priority: Priority | str
    key: str | None
    ttl_s: Duration | None
    tags: Iterable[str] | None
    headers: Mapping[str, str] | None


class Schedule(msgspec.Struct, frozen=True):
    """A schedule. It has one of `cron`, `every_s` and `at` (seconds since 1970).

    `next_ms` and `last_ms` are the times of the next and the last run, in milliseconds since 1970;
    0 means none. `problem` says why the last run has stored nothing. `skipped` counts the runs
    that `overlap` has left out.
    """

    name: str
    cron: str = ""
    every_s: float = msgspec.field(name="every", default=0)
    at: float = 0
    timezone: str = ""
    missed: str = ""
    paused: bool = False
    next_ms: int = 0
    last_ms: int = 0
    runs: int = 0
    problem: str = ""
    overlap: str = "allow"
    skipped: int = 0


class ScheduleCommands(CommandClient):
    """The methods of `Client` for schedules. They need the address of the owner of the mailbox."""

    async def schedule(
        self,
        mail_address: str,
        when: str | Duration | datetime,
        payload: Payload,
        *,
        timeout_s: float | None = None,
        **options: Unpack[ScheduleOptions],
    ) -> Schedule:
        """Let the broker send a message at given times.

        `when` is a cron text, the seconds between runs, or a datetime with a time zone for one run.

        The same `name` replaces a schedule. An unchanged one keeps its next time and its pause, so
        a program can call this at each start. Without a name, the schedule is called `default`, and
        raises INVALID_REQUEST instead of replacing a different one.
        """
        check_mailbox(mail_address, "schedule")
        if "seal_for" in options:
            reason = (
                "`seal_for` and `schedule` exclude each other: "
                "the broker has no key with which it could seal each run"
            )
            raise error("INVALID_REQUEST", reason=reason)
        check_options(options, ScheduleOptions)
        check_plain_call(options)
        zone = options.pop("timezone", None)
        fields: dict[str, Any] = {
            "name": options.pop("name", None),
            **_when_field(when),
            "timezone": None if zone is None else str(zone),
            "missed": options.pop("missed", None),
            "overlap": options.pop("overlap", None),
        }
        opens_task = {"mq9-task": "new"} if options.pop("task", False) else {}
        headers = {**send_headers(cast(SendOptions, options)), **opens_task}
        fields["message"] = message_fields(*encode_message(payload, headers))
        return _schedule(
            await self.command("SCHEDULE.SET", mail_address, fields=fields, timeout_s=timeout_s)
        )

    async def schedule_list(
        self, mail_address: str, *, timeout_s: float | None = None
    ) -> list[Schedule]:
        """Return all schedules of a mailbox."""
        schedules: list[Schedule] = []
        after = None
        while True:
            reply = await self.command(
                "SCHEDULE.LIST", mail_address, fields={"after": after}, timeout_s=timeout_s
            )
            schedules += msgspec.convert(reply["schedules"], list[Schedule])
            after = reply.get("next")
            if not after:
                return schedules

    async def schedule_pause(
        self, mail_address: str, name: str = NAME_DEFAULT, *, timeout_s: float | None = None
    ) -> Schedule:
        """Stop the runs of a schedule until `schedule_resume`. Raises NotFound."""
        fields = {"name": name, "paused": True}
        return _schedule(
            await self.command("SCHEDULE.PAUSE", mail_address, fields=fields, timeout_s=timeout_s)
        )

    async def schedule_resume(
        self, mail_address: str, name: str = NAME_DEFAULT, *, timeout_s: float | None = None
    ) -> Schedule:
        """End the pause of a schedule. Raises NotFound."""
        fields = {"name": name, "paused": False}
        return _schedule(
            await self.command("SCHEDULE.PAUSE", mail_address, fields=fields, timeout_s=timeout_s)
        )

    @finds_agent
    async def schedule_remove(
        self, mail_address: str, name: str = NAME_DEFAULT, *, timeout_s: float | None = None
    ) -> None:
        """Remove a schedule. The messages of its earlier runs stay. Raises NotFound."""
        await self._remove(
            self.channel.subject("SCHEDULE.REMOVE", mail_address), {"name": name}, timeout_s
        )


def _when_field(when: object) -> dict[str, Any]:
    if isinstance(when, str):
        return {"cron": when}
    if isinstance(when, datetime):
        return {"at": moment_s("when", when)}
    if isinstance(when, int | float | timedelta):
        every_s = seconds("when", when)
        if 0 < every_s < MOMENT_S_MIN:  # A larger number is a point in time, not an interval.
            return {"every": every_s}
    reason = (
        "when must be a cron text, the seconds between runs, or a datetime for one run; "
        f"it is {when!r:.60}"
    )
    raise error("INVALID_REQUEST", reason=reason)


def _schedule(reply: Mapping[str, Any]) -> Schedule:
    return msgspec.convert(reply["schedule"], Schedule)
