"""Each way to report on a message, and each kind of mailbox in which a report has another effect.

The tests in this folder are generated from these lists. A new outcome, a new field of MSG.ACK or
a new word of MSG.DONE needs a row here.
"""

from typing import Any, Final, NamedTuple

GROUP: Final = "workers"
# Reports and mailboxes pause a message for this time. It is no multiple of another time of a test.
PAUSE_S: Final = 1000
LEASE_MS: Final = 50_000  # a hand-over continues leases of up to a minute without waiting
TARGET: Final = "target"  # the mailbox for `sends`


class Report(NamedTuple):
    """Fields of an MSG.ACK for the second of three fetched messages, or the payload of an MSG.DONE.

    `at` is relative to the present. `msg_ids` has positions in the batch, and replaces `msg_id`.
    """

    fields: dict[str, Any] | bytes
    needs_fence: bool = False

    def body(self, batch: list[dict[str, Any]], now_s: float) -> dict[str, Any]:
        """The MSG.ACK for the messages of a FETCH."""
        assert isinstance(self.fields, dict)
        body = {"group_name": GROUP, "fence": batch[0].get("fence"), **self.fields}
        if "msg_ids" in body:
            body["msg_ids"] = [batch[position]["msg_id"] for position in body["msg_ids"]]
        else:
            body["msg_id"] = batch[1]["msg_id"]
        if "at" in body:
            body["at"] += now_s
        return body

    def covered(self, batch: list[dict[str, Any]]) -> set[int]:
        """The ids of the messages that the report applies to."""
        fields = self.fields if isinstance(self.fields, dict) else {}
        is_done = fields.get("outcome", "done") == "done" and "nack" not in fields
        default = "cumulative" if is_done and not batch[0].get("fence") else "single"
        positions = fields.get("msg_ids", [1])
        if fields.get("mode", default) == "cumulative":
            positions = range(max(positions) + 1)
        return {batch[position]["msg_id"] for position in positions}

    @property
    def is_renewal(self) -> bool:
        if isinstance(self.fields, bytes):
            return self.fields == b"+WPI"
        return self.fields.get("outcome") == "working"


_SENDS: Final = [{"to": TARGET, "payload": "follow-up"}]
_RETURNS: Final[dict[str, dict[str, Any]]] = {
    "nack": {"nack": True},
    "retry": {"outcome": "retry"},
    "release": {"outcome": "release"},
}
_TIMES: Final[dict[str, dict[str, Any]]] = {
    "": {},
    " now": {"delay": 0},
    " delay": {"delay": PAUSE_S},
    " at": {"at": PAUSE_S},
}

ACK_REPORTS: Final = {
    "done": Report({"outcome": "done"}),
    "done single": Report({"mode": "single"}),
    "done cumulative": Report({"mode": "cumulative"}),
    "done all": Report({"msg_ids": [0, 1, 2]}),
    "done with a gap": Report({"msg_ids": [0, 2], "mode": "single"}),
    "done sends": Report({"sends": _SENDS}, needs_fence=True),
    **{
        outcome + time: Report(of_outcome | of_time)
        for outcome, of_outcome in _RETURNS.items()
        for time, of_time in _TIMES.items()
    },
    "nack reason": Report({"nack": True, "reason": "rate limit"}),
    "retry reason": Report({"outcome": "retry", "reason": "rate limit", "delay": PAUSE_S}),
    "release reason": Report({"outcome": "release", "reason": "rate limit", "delay": PAUSE_S}),
    "release raised": Report(
        {"outcome": "release", "reason": "503", "raised": True, "delay": PAUSE_S}
    ),
    "retry traceback": Report({"outcome": "retry", "traceback": "line 1"}, needs_fence=True),
    "retry cumulative": Report({"outcome": "retry", "mode": "cumulative", "delay": PAUSE_S}),
    "retry all": Report({"outcome": "retry", "msg_ids": [0, 1, 2], "delay": PAUSE_S}),
    "retry sends": Report({"outcome": "retry", "sends": _SENDS}, needs_fence=True),
    "dead": Report({"outcome": "dead"}),
    "dead reason": Report({"outcome": "dead", "reason": "malformed"}),
    "dead all": Report({"outcome": "dead", "msg_ids": [0, 1, 2]}),
    "working": Report({"outcome": "working"}, needs_fence=True),
    "working longer": Report({"outcome": "working", "ack_wait_ms": 55_000}, needs_fence=True),
}
# These fields only address a request, or decide whether the broker refuses it.
FIELDS_WITHOUT_EFFECT: Final = {
    "mail_address",
    "mailbox_id",
    "allow_new",
    "fallback_group",
    "raised",
}

DONE_REPORTS: Final = {
    "empty": Report(b""),
    "result": Report(b'{"total": 3}'),
    "+ACK": Report(b"+ACK"),
    "-NAK": Report(b"-NAK"),
    "-NAK delay": Report(b'-NAK {"delay": %d}' % (PAUSE_S * 10**9)),
    "+WPI": Report(b"+WPI"),
    "+TERM": Report(b"+TERM"),
    "+TERM reason": Report(b"+TERM malformed"),
}


class Setting(NamedTuple):
    """The fields of MAILBOX.CREATE, and the mq9 headers of each of the three messages."""

    mailbox: dict[str, Any] = {}  # noqa: RUF012  # nothing changes it
    headers: tuple[dict[str, Any], ...] = ({}, {}, {})


SETTINGS: Final = {
    "plain": Setting(),
    "max_deliver": Setting({"max_deliver": 3}),
    "last attempt": Setting({"max_deliver": 1}),
    "retry_delay": Setting({"retry_delay": [PAUSE_S, 3 * PAUSE_S]}),
    "own limits": Setting(headers=({"max_deliver": 2, "retry_delay": PAUSE_S},) * 3),
    "priorities": Setting(headers=({"priority": "low"}, {}, {"priority": "critical"})),
    "fair keys": Setting({"key_limit": 1}, tuple({"fair_key": key} for key in "abc")),
    "tasks": Setting({"max_deliver": 3}, ({"task": "new"},) * 3),
}
