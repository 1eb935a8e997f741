"""JetStream requests on one connection, each on a line `SUBJECT|BODY|HEADER;HEADER|REPLY`: none causes an internal error."""

from mq9.nats.replies import publish
from tests.fuzz.brokers import watched_rig
from tests.mailbox.leaps import leap

REQUESTS_MAX = 12
_TIME = b'"2030-01-01T00:00:00Z"'


def _script(config: bytes, *lines: bytes) -> bytes:
    """A stream with two messages, and more requests. A dot at the start stands for `$JS.API.`."""
    return b"\n".join(
        [
            b'.STREAM.CREATE.S|{%b,"subjects":["a.>"],"name":"S"}' % config,
            b"a.1|x",
            b"a.2|y",
            *lines,
            b"",
        ]
    )


def _consumer(config: bytes) -> bytes:
    return (
        b'.CONSUMER.CREATE.S.C|{"action":"","pedantic":false,"config":{%b,"durable_name":"C"},"stream_name":"S"}'
        % config
    )


SEEDS = [
    _script(
        b'"max_msgs":5,"max_bytes":900,"max_age":9000000000,"max_msgs_per_subject":2,"max_msg_size":99,"first_seq":1',
        b'.STREAM.INFO.S|{"subjects_filter":">","deleted_details":true,"offset":0}',
        b'.STREAM.MSG.DELETE.S|{"seq":1}',
        b'.STREAM.PURGE.S|{"filter":"a.*","seq":0,"keep":1}',
        b'.STREAM.LIST|{"offset":0,"subject":"a.1"}',
        b".INFO",
    ),
    _script(
        b'"discard":"new","storage":"memory","num_replicas":1,"placement":{"tags":["t"]},"metadata":{"k":"v"},"no_ack":false',
        b'.STREAM.UPDATE.S|{"storage":"memory","sealed":true,"description":"d","compression":"s2","name":"S"}',
        b".STREAM.NAMES||Nats-Required-Api-Level: 1",
        b".STREAM.DELETE.S",
    ),
    _script(
        b'"allow_direct":true',
        b'.STREAM.MSG.GET.S|{"last_by_subj":"a.1"}',
        b".DIRECT.GET.S.a.1",
        b'.DIRECT.GET.S|{"seq":1,"batch":2,"max_bytes":99,"next_by_subj":"a.*","no_hdr":false}',
        b'.DIRECT.GET.S|{"multi_last":["a.*"],"up_to_seq":0,"up_to_time":%b}' % _TIME,
        b'.DIRECT.GET.S|{"start_time":%b}' % _TIME,
    ),
    _script(
        b'"allow_rollup_hdrs":true,"allow_msg_ttl":true,"subject_delete_marker_ttl":1000000000,"duplicate_window":1000000000',
        b"a.1|z|Nats-Msg-Id: m;Nats-Expected-Stream: S;Nats-Expected-Last-Sequence: 2;Nats-TTL: 2s;Nats-Rollup: sub",
        b"a.1|z|Nats-Expected-Last-Msg-Id: m;Nats-Expected-Last-Subject-Sequence: 3;Nats-TTL: 5",
    ),
    _script(b'"allow_msg_counter":true', b"a.1||Nats-Incr: +1", b"a.1||Nats-Incr: -5"),
    _script(
        b'"allow_atomic":true,"allow_batched":true',
        b"a.1|x|Nats-Batch-Id: b;Nats-Batch-Sequence: 1",
        b"a.2|x|Nats-Batch-Id: b;Nats-Batch-Sequence: 2;Nats-Batch-Commit: 1",
        b"a.1|x||out.f.10.ok.1.0.$FI",
        b"a.1|x||out.f.10.ok.2.2.$FI",
    ),
    _script(
        b'"allow_msg_schedules":true,"allow_msg_ttl":true',
        b"a.3|x|Nats-Schedule: @every 2s;Nats-Schedule-Target: a.1;Nats-Schedule-TTL: 5s;Nats-Schedule-Source: a.2",
        b"a.4|x|Nats-Schedule: 0 * * * * *;Nats-Schedule-Target: a.1;Nats-Schedule-Time-Zone: Europe/Berlin",
        b"a.5|x|Nats-Schedule: @at 2030-01-01T00:00:00Z;Nats-Schedule-Target: a.1;Nats-Schedule-Rollup: sub",
    ),
    _script(
        b'"subject_transform":{"src":"a.*","dest":"a.{{left(1,1)}}"},"republish":{"src":">","headers_only":true,"dest":"out.>"}',
        b'.STREAM.CREATE.M|{"mirror":{"opt_start_seq":1,"filter_subject":"a.1","name":"S"},"mirror_direct":true,"name":"M"}',
        b'.STREAM.CREATE.T|{"sources":[{"opt_start_time":%b,"subject_transforms":[{"src":">","dest":">"}],"name":"S"}]}'
        % _TIME,
        b'.STREAM.INFO.M|{"subjects_filter":">"}',
    ),
    _script(
        b'"retention":"workqueue","max_consumers":2,"consumer_limits":{"max_ack_pending":9}',
        _consumer(
            b'"ack_policy":"explicit","ack_wait":1000000000,"max_deliver":3,"backoff":[1000000000],"sample_freq":"100%"'
        ),
        b'.CONSUMER.MSG.NEXT.S.C|{"batch":5,"expires":9000000000,"idle_heartbeat":1000000000,"max_bytes":900,"no_wait":false}',
        b'$JS.ACK.S.C.1.1.1.0.0|-NAK {"delay":5}',
        b"$JS.ACK.S.C.1.1.1.0.0|+NXT 1",
        b"$JS.ACK.S.C.1.2.2.0.0|+TERM r",
        b'.CONSUMER.LIST.S|{"offset":0}',
    ),
    _script(
        b'"retention":"interest"',
        _consumer(
            b'"deliver_subject":"out.push","flow_control":true,"idle_heartbeat":1000000000,"rate_limit_bps":800,'
            b'"replay_policy":"instant","deliver_policy":"last_per_subject","filter_subjects":["a.1"],"ack_policy":"all"'
        ),
        b"a.1|z",
        b"$JS.FC.S.C.1",
        b'.CONSUMER.PAUSE.S.C|{"pause_until":%b}' % _TIME,
        b".CONSUMER.INFO.S.C",
    ),
    _script(
        b'"deny_purge":true',
        _consumer(
            b'"priority_groups":["g"],"priority_policy":"pinned_client","priority_timeout":1000000000,"max_waiting":2,'
            b'"ack_policy":"explicit","deliver_policy":"by_start_sequence","opt_start_seq":1,"max_batch":5'
        ),
        b'.CONSUMER.MSG.NEXT.S.C|{"group":"g","min_pending":0,"priority":0,"id":"","batch":1}',
        b'.CONSUMER.UNPIN.S.C|{"group":"g"}',
        b'.CONSUMER.RESET.S.C|{"seq":2}',
        b".CONSUMER.DELETE.S.C",
    ),
    _script(
        b'"deny_delete":true',
        _consumer(
            b'"deliver_policy":"by_start_time","opt_start_time":%b,"inactive_threshold":5000000000'
            % _TIME
        ),
        b'.CONSUMER.DURABLE.CREATE.S.D|{"stream_name":"S","config":{"filter_subject":"a.*","durable_name":"D"}}',
        b".CONSUMER.NAMES.S",
    ),
]


def check(data: bytes) -> None:
    with watched_rig() as rig:
        for line in data.splitlines()[:REQUESTS_MAX]:
            subject, body, fields, reply = (*line.split(b"|"), b"", b"", b"")[:4]
            header = b"NATS/1.0\r\n%b\r\n\r\n" % fields.replace(b";", b"\r\n") if fields else b""
            rig.feed(
                publish(
                    b"$JS.API" + subject if subject.startswith(b".") else subject,
                    reply or b"out.r",
                    header,
                    body,
                )
            )
            leap(rig.loop, 0.3, steps=1)
