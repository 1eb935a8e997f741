"""The same requests get the same replies from mq9 and from nats-server, except for times and the texts of some errors."""

import asyncio
import json
from typing import Any

import nats
import pytest

from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.reference_steps import (
    Step,
    api,
    create,
    put,
    puts,
    reference_url,
    update,
)

__all__ = ["reference_url"]  # a fixture


TIMES = {"created", "ts", "first_ts", "last_ts", "time", "Nats-Time-Stamp"}
OWN_TEXTS = (10003, 10025, 10052, 10156)
SUBJECT_SEQUENCE = "Nats-Expected-Last-Subject-Sequence"


def info(name: str) -> Step:
    return api(f"STREAM.INFO.{name}", subjects_filter=">", deleted_details=True)


WRONG_CONFIGS: list[dict[str, Any]] = [
    {"max_age": -1},
    {"max_age": 5},
    {"duplicate_window": 5},
    {"max_age": 10**9, "duplicate_window": 10**10},
    {"sealed": True},
    {"num_replicas": 3},
    {"num_replicas": -1},
    {"retention": "x"},
    {"max_msgs": "5"},
    {"subjects": ["a..b"]},
    {"subjects": [">"]},
    {"subjects": ["w.*", "w.a"]},
    {"subjects": ["w", "w"]},
    {"subjects": ["$JS.API.x"]},
    {"subjects": ["C.x"]},
    {"unknown": 1},
    {"deny_purge": True, "allow_rollup_hdrs": True},
    {"discard_new_per_subject": True},
    {"subject_delete_marker_ttl": 5},
]
GETS: list[dict[str, Any]] = [
    {"seq": 1},
    {"seq": 2},
    {"seq": 99},
    {"last_by_subj": "G.a"},
    {"last_by_subj": "G.*"},
    {"last_by_subj": "G.none"},
    {},
    {"next_by_subj": "G.a", "seq": 2},
    {"next_by_subj": "G.*", "seq": 2},
    {"seq": 1, "last_by_subj": "G.a"},
    {"seq": 5},
    {"start_time": "2000-01-01T00:00:00Z"},
    {"start_time": "2200-01-01T00:00:00Z"},
    {"seq": "x"},
    {"seq": 5, "no_hdr": True},
    {"seq": 1, "batch": 3},
    {"seq": 1, "batch": 9, "next_by_subj": "G.a"},
    {"seq": 1, "batch": 9, "max_bytes": 7},
    {"multi_last": ["G.*"]},
    {"multi_last": ["G.a", "G.c"], "up_to_seq": 3},
    {"multi_last": ["G.none"]},
]

SCRIPTS: dict[str, list[Step]] = {
    "configuration": [
        create("C"),
        create("C"),
        create("C", max_msgs=1),
        api("STREAM.CREATE.X", name="Y"),
        api("STREAM.CREATE.D", name="D"),
        *(create("W", **config) for config in WRONG_CONFIGS),
        update("C", storage="memory"),
        update("C", retention="workqueue"),
        update("C", max_age=10**11, description="d", max_msgs=-7),
        update("none"),
        update("C", sealed=True),
        put("C.a"),
        update("C"),
        api("STREAM.PURGE.C"),
        api("STREAM.MSG.DELETE.C", seq=1),
        api("STREAM.DELETE.C"),
        api("STREAM.DELETE.C"),
        info("C"),
        create("F", first_seq=10),
        put("F.a"),
        info("F"),
        create("M", storage="memory"),
        put("M.a", {"a": "b"}),
        info("M"),
    ],
    "conditions": [
        create("P"),
        put("P.a", {"Nats-Msg-Id": "1"}),
        put("P.a", {"Nats-Msg-Id": "1"}),
        put("P.a", {"Nats-Expected-Stream": "Q"}),
        put("P.a", {"Nats-Expected-Last-Msg-Id": "2"}),
        put("P.b", {"Nats-Expected-Last-Msg-Id": "1"}),
        put("P.a", {"Nats-Expected-Last-Sequence": "1"}),
        put("P.c", {"Nats-Expected-Last-Sequence": "2"}),
        put("P.a", {SUBJECT_SEQUENCE: "0"}),
        put("P.a", {SUBJECT_SEQUENCE: "1"}),
        put("P.d", {SUBJECT_SEQUENCE: "0"}),
        put("P.e", {SUBJECT_SEQUENCE: "4"}),
        put("P.a", {SUBJECT_SEQUENCE: "4", f"{SUBJECT_SEQUENCE}-Subject": "P.*"}),
        put("P.a", {SUBJECT_SEQUENCE: "2", f"{SUBJECT_SEQUENCE}-Subject": "P.b"}),
        put("P.a", {f"{SUBJECT_SEQUENCE}-Subject": "P.b"}),
        put("P.a", {"Nats-Rollup": "sub"}),
        put("P.a", {"Nats-TTL": "1h"}),
        put("P.a", {"Nats-Incr": "+1"}),
        info("P"),
        update("P", allow_rollup_hdrs=True, allow_msg_ttl=True),
        put("P.a", {"Nats-Rollup": "x"}),
        put("P.a", {"Nats-Rollup": "sub"}),
        *(put("P.t", {"Nats-TTL": ttl}) for ttl in ("1h30m", "never", "600", "10ms", "-1", "soon")),
        info("P"),
        put("P.a", {"Nats-Rollup": "all"}),
        info("P"),
    ],
    "limits": [
        create("L", max_msgs=4, max_msgs_per_subject=2, max_msg_size=9),
        *puts("L", "abaaacd"),
        put("L.a", size=10),
        info("L"),
        update("L", max_msgs=3, max_msgs_per_subject=1),
        info("L"),
        create("B", max_bytes=100),
        *puts("B", "abcd"),
        info("B"),
        create("N", max_msgs=3, max_msgs_per_subject=2, discard="new"),
        *puts("N", "aabca"),
        info("N"),
        update("N", max_msgs_per_subject=2, discard="new", discard_new_per_subject=True),
        *puts("N", "abb"),
        info("N"),
        create("O", max_bytes=100, max_msgs_per_subject=1, discard="new"),
        *puts("O", "abca"),
        put("O.a", size=60),
        info("O"),
    ],
    "transform": [
        create("T", subject_transform={"src": "T.*.*", "dest": "T.$2.{{wildcard(1)}}"}),
        *map(put, ("T.a.b", "T.c")),
        info("T"),
        create("U", subject_transform={"src": "U.>", "dest": "x"}),
        create("U", mirror_direct=True),
        create("U", republish={"src": "U.>", "dest": "copy.>"}),
        update("U", republish={"dest": ">"}),
    ],
    "removals": [
        create("R"),
        *puts("R", "abcabcabcabc"),
        *(api("STREAM.MSG.DELETE.R", seq=seq) for seq in (5, 5, 99, 12)),
        info("R"),
        api("STREAM.PURGE.R", filter="R.a", keep=1),
        info("R"),
        api("STREAM.PURGE.R", seq=4),
        api("STREAM.PURGE.R", seq=4, keep=1),
        api("STREAM.PURGE.R", filter="R.*", keep=4),
        info("R"),
        api("STREAM.PURGE.R"),
        info("R"),
        put("R.a"),
        update("R", deny_delete=True, deny_purge=True),
        api("STREAM.PURGE.R"),
        api("STREAM.MSG.DELETE.R", seq=13),
        update("R"),
    ],
    "reading": [
        create("G", allow_direct=True),
        *puts("G", "abca"),
        put("G.b", {"k": "v"}, 0),
        api("STREAM.MSG.DELETE.G", seq=2),
        *(api("STREAM.MSG.GET.G", **body) for body in GETS),
        *(api("DIRECT.GET.G", **body) for body in GETS),
        api("DIRECT.GET.G.G.a"),
        api("DIRECT.GET.G.G.none"),
        api("DIRECT.GET.G.G.a", seq=1),
        api("STREAM.INFO.G", subjects_filter="G.*", offset=1),
    ],
}


def without_times(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    if value.get("err_code") in OWN_TEXTS:
        return value["err_code"]
    return {
        name: without_times(each)
        for name, each in value.items()
        if name not in TIMES and name not in ("metadata", "cluster")
    }


def comparable(status: str, headers: dict[str, str], payload: bytes) -> Any:
    body = without_times(json.loads(payload)) if payload.startswith(b"{") else payload
    if isinstance(body, dict) and "error" in body:
        body = {name: body.get(name) for name in ("type", "error", "stream")}
    return status, without_times(headers), body


async def replies_of_reference(url: str, steps: list[Step], counts: list[int]) -> list[list[Any]]:
    replies: list[list[Any]] = []
    async with await nats.connect(url, allow_reconnect=False) as client:
        for (subject, body, headers), count in zip(steps, counts, strict=True):
            sub = await client.subscribe(client.new_inbox())
            await client.publish(
                subject,
                body if isinstance(body, bytes) else json.dumps(body).encode(),
                sub.subject,
                headers or None,
            )
            replies.append([])
            # a status is the last reply
            while len(replies[-1]) < count and not (replies[-1] and replies[-1][-1][0]):
                message = await sub.next_msg(30)
                found = dict(message.headers or {})
                status = " ".join(
                    filter(None, (found.pop("Status", ""), found.pop("Description", "")))
                )
                replies[-1].append(comparable(status, found, message.data))
    return replies


@pytest.mark.parametrize("name", SCRIPTS)
def test_replies_are_those_of_nats_server(name: str, js: JsClient, reference_url: str) -> None:
    steps = SCRIPTS[name]
    ours = [
        [comparable(each.status, each.headers, each.payload) for each in js.request(*step)]
        for step in steps
    ]
    theirs = asyncio.run(
        replies_of_reference(reference_url, steps, [max(len(replies), 1) for replies in ours])
    )
    assert not "\n".join(
        f"{step}\n  {a}\n  {b}" for step, a, b in zip(steps, ours, theirs, strict=True) if a != b
    )
