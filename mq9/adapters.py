"""The public interface for adapters of agent frameworks. docs/connect/frameworks.md describes it.

The adapters in mq9/integrations import nothing else from the client, except the names of `mq9`
itself.
"""

from mq9.client.data.capabilities import recipient_name, selection_of
from mq9.client.data.missing_keys import is_missing_key
from mq9.client.data.sealing import header
from mq9.client.data.values import encode_json
from mq9.client.data.wire import CONTEXT
from mq9.client.durable.asking import DetailedQuestion
from mq9.client.durable.keyed_steps import (
    FAILED_NODE,
    GRAPH,
    HISTORY,
    QUESTION_NOTE,
    KeyedSteps,
    StepKey,
    UnusedQuestion,
    notify_of_unrecorded,
    notify_task,
)
from mq9.client.durable.questions import AnswerRules, AskOptions, checked_approvers, refusal_of
from mq9.client.durable.supervised_steps import (
    PlannedStep,
    SupervisedSteps,
    notify_running_tasks,
    open_step,
)
from mq9.client.inspection.answer_use import AnswerUse, required_consent
from mq9.client.inspection.call_sites import CallSite
from mq9.client.inspection.stacks import passive_packages
from mq9.client.replay.classes import class_name, is_of_program, loaded_class
from mq9.client.replay.stored_errors import chain_of
from mq9.client.runs.run import ObservedCall, WaitInsideStep, observed_call
from mq9.client.runs.run_output import Hold
from mq9.client.runs.session_link import SessionLink, StoredConversation
from mq9.client.runs.task_link import running_task, running_tasks
from mq9.client.runs.waits import Suspended
from mq9.client.runtime.background import running_loop
from mq9.client.tasks.refusals import false_if_refusal, is_refusal, parsed
from mq9.client.tasks.status import task_failure
from mq9.protocol.address import public_address
from mq9.protocol.consent import consent_in

__all__ = [
    "CONTEXT",
    "FAILED_NODE",
    "GRAPH",
    "HISTORY",
    "QUESTION_NOTE",
    "AnswerRules",
    "AnswerUse",
    "AskOptions",
    "CallSite",
    "DetailedQuestion",
    "Hold",
    "KeyedSteps",
    "ObservedCall",
    "PlannedStep",
    "SessionLink",
    "StepKey",
    "StoredConversation",
    "SupervisedSteps",
    "Suspended",
    "UnusedQuestion",
    "WaitInsideStep",
    "chain_of",
    "checked_approvers",
    "class_name",
    "consent_in",
    "encode_json",
    "false_if_refusal",
    "header",
    "is_missing_key",
    "is_of_program",
    "is_refusal",
    "loaded_class",
    "notify_of_unrecorded",
    "notify_running_tasks",
    "notify_task",
    "observed_call",
    "open_step",
    "parsed",
    "passive_packages",
    "public_address",
    "recipient_name",
    "refusal_of",
    "required_consent",
    "running_loop",
    "running_task",
    "running_tasks",
    "selection_of",
    "task_failure",
]
