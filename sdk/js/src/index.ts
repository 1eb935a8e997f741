/** The client for mq9, a durable mailbox broker for AI agents. */

export type { Agent, AgentOptions } from "./agent.js";
export type { Answered } from "./answer-records.js";
export { type Client, connect } from "./client.js";
export type {
  AckOptions,
  CommandClient,
  CommandOptions,
  DiscoverOptions,
  FetchOptions,
  QueryOptions,
} from "./commands.js";
export type { ConnectOptions, Logger, TlsOptions } from "./connection.js";
export type { ConsumeOptions, Consumer, WorkOptions } from "./consumer.js";
export { Attachment, FileResult, type FileSource } from "./content.js";
export { currentTask } from "./context.js";
export { type CrashReport, type CrashScript, type Repeat, simulateCrashes } from "./crashes.js";
export type { TokenFunction } from "./credentials.js";
export * from "./errors.js";
export type { ExcludeOptions } from "./exclusion.js";
export type { ApproveOptions } from "./forms/approval.js";
export type { FanOutOptions, ItemFunction } from "./forms/fan-out-plan.js";
export type { RunningForm } from "./forms/scopes.js";
export type { ConnectionListener, ConnectionState, Health } from "./health.js";
export type { Label } from "./labels.js";
export type { MailboxOptions, MailboxSettings, PauseOptions } from "./mailbox-options.js";
export {
  type Address,
  type AgentFilter,
  type Agents,
  Capability,
  type CapabilityOptions,
  type ContextMessage,
  type DeliveryPause,
  type GroupInfo,
  Mailbox,
  type MailboxInfo,
  type MailboxPage,
  type Message,
  type NackOptions,
  type Payload,
  type Priority,
  type Receipt,
} from "./message.js";
export { LargeDecimal } from "./numbers.js";
export type { AskOptions, Question } from "./questions.js";
export type { ReceiveOptions } from "./receive.js";
export type {
  PublicMailbox,
  RegisteredAgent,
  RegistryWatchOptions,
  WatchUpdate,
} from "./registry-watch.js";
export type { RelayOptions } from "./relay.js";
export type { StepKind } from "./replay/journal.js";
export type { ReplayOptions } from "./replay/machine.js";
export type { Difference } from "./replay-check.js";
export type { CallOptions } from "./retry.js";
export type { Routing, RoutingCandidate } from "./routing.js";
export type { RunningTask } from "./running-task.js";
export type { Schedule, ScheduleOptions } from "./schedules.js";
export { InvalidValue, type Schema, type SchemaIssue, typed, type WithSchema } from "./schemas.js";
export { After, AnswerBy, InOrder, type Script } from "./script.js";
export { type Outcome, simulate } from "./simulation.js";
export type { RunningStep, StepFunction, StepOptions, StepResult } from "./steps.js";
export type { SubtaskOptions } from "./subtasks.js";
export type { WatchOptions } from "./tail.js";
export type {
  AnswerOptions,
  Attempt,
  Part,
  StoredStep,
  Task,
  TaskEvent,
  TaskNode,
  TaskPage,
  TaskState,
  TaskStatus,
} from "./task.js";
export type { GroupTask, TaskGroup, TaskGroupStatus } from "./task-group.js";
export type { FindOptions, SignalOrSubmitOptions } from "./task-identity.js";
export type { Decision, Pause, RetryOptions } from "./task-repair.js";
export type {
  BulkAction,
  BulkOptions,
  BulkResult,
  TaskCount,
  TaskFilter,
  TaskListOptions,
} from "./task-search.js";
export type { WaitForOptions } from "./task-signals.js";
export type { DueOptions, Moment } from "./times.js";
export { continueTrace } from "./tracing/message-spans.js";
export type { Tokens, Usage } from "./usage.js";
export type { Webhook, WebhookEvent, WebhookOptions } from "./webhooks.js";
export type { AttemptOptions, SendItem, SendOptions, StartOptions } from "./wire.js";
export type { WorkFunction } from "./workers.js";
