"""What the adapters of all agent frameworks share.

It imports no framework. docs/design/frameworks.md has the reasons.

agent_run.py       model and tool calls as steps, approvals as questions, other agents as subtasks
inner_calls.py     the calls inside the step of a tool
streamed_run.py    a run whose events the task's function reads
approvers.py       who may answer the question about a tool
budget.py          the limits for model calls, and their headers
meter.py           counts model calls, and ends a task that has used its budget
conversation.py    reads the earlier turns from the session, and appends the own one
turns.py           the format of these entries
checkpointed.py    conversations of release 0.6
transcript.py      for the owner of a session: read, trim, summarize and delete
context_log.py     what tools write into the context of an agent
failures.py        which errors end a task at once, and when the next attempt begins
versions.py        which versions of the frameworks the adapters accept
spans.py           OpenTelemetry
"""
