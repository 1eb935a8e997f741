"""The Python client. Programs import its names from `mq9`.

wire.py         encodes requests and decodes replies: bytes and records, no IO
message.py      the records: Message, Mailbox, Receipt, ...
sealing.py      seals and opens messages and values of tasks; its parts are keys.py and envelope.py
retry.py        deadlines, backoff, and which failures the client retries
connection.py   connects, and reconnects; its parts are exchange.py, pubsub.py, link.py, websocket.py and servers.py
times.py        durations and points in time as programs write them
commands.py     one method per mq9 command; more are in schedules.py, delays.py and webhooks.py
ack_ids.py      the ids by which the broker recognizes a repeated ACK
task.py         a task as its caller sees it; task_group.py has many of them
running_task.py a task as its function sees it; live_output.py sends what the function emits
subtasks.py     the children of a running task; questions.py has the answers that it accepts
files.py        a file as a field of a value; objects.py uploads, and content.py downloads
time_limits.py  the time limit of an attempt
background.py   the thread that works while the program blocks its event loop
calls.py        calls to this thread; direct.py avoids them, and green.py adapts them to gevent and eventlet
reading.py      the part of a client on this thread
inflight.py     the messages that a consumer has fetched and not acknowledged: a state machine, no IO
tail.py         reads a mailbox without a consumer group
consumer.py     fetches, hands out and acknowledges messages continuously
receive.py      receives single messages
client.py       connects, closes, and starts consumers
environment.py  the credentials in the variables of the command line
termination.py  what SIGTERM does to a program of workers
sync.py         the same client for programs without an event loop; sync_task.py has its tasks
compat.py       the constructor of the published SDK
"""
