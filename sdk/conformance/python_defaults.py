"""The defaults of the Python client, with the keys of vectors/defaults.json."""

from inspect import signature
from typing import Any, Final

from mq9.client import client
from mq9.client.agents import agent_mailbox, functions
from mq9.client.consumers import consumer, reading
from mq9.client.durable import steps
from mq9.client.requests import commands, heartbeats, objects
from mq9.client.runs import step_store
from mq9.client.transport import connection, dialer, retry
from mq9.common.config.limits import ACK_WAIT_MS_DEFAULT

DEFAULTS: Final[dict[str, Any]] = {
    "url": connection.DEFAULT_URL,
    "timeout_s": commands.TIMEOUT_S,
    "connect_timeout_s": dialer.CONNECT_TIMEOUT_S,
    "reconnect_delay_s": dialer.RECONNECT_DELAY_S,
    "reconnect_attempts": dialer.RECONNECT_ATTEMPTS,
    "silence_s": connection.SILENCE_S,
    "retry_pause_first_s": retry.PAUSE_FIRST_S,
    "retry_pause_max_s": retry.PAUSE_MAX_S,
    "drain_timeout_s": client.DRAIN_TIMEOUT_S,
    "close_timeout_s": reading.CLOSE_TIMEOUT_S,
    "fetch_num_msgs": signature(client.Client.fetch).parameters["num_msgs"].default,
    "fetch_max_wait_s": commands.FETCH_WAIT_S,
    "group_name": consumer.GROUP_DEFAULT,
    "concurrency": functions.ONE_AT_A_TIME,
    "consume_num_msgs": consumer.FETCH_AHEAD_MAX,
    "consume_max_wait_s": consumer.WAIT_S,
    "ack_wait_s": ACK_WAIT_MS_DEFAULT / 1000,
    "heartbeat_s": heartbeats.HEARTBEAT_S,
    "agent_max_deliver": agent_mailbox.MAX_DELIVER,
    "agent_retry_delay_s": agent_mailbox.RETRY_DELAY_S,
    "step_retry_delay_s": steps.RETRY_DELAYS_S,
    "step_inline_bytes_max": step_store.INLINE_BYTES_MAX,
    "file_part_bytes_max": objects.PART_BYTES_MAX,
    "file_parts_in_flight": objects.PARTS_IN_FLIGHT,
}
