/** Lists, counts and changes the tasks of a mailbox by a filter. The broker has the logic, and this file follows its cursors. */

import type { CommandClient } from "./commands.js";
import { invalidRequest } from "./errors.js";
import { type Address, publicAddress } from "./message.js";
import type { CallOptions } from "./retry.js";
import { type TaskPage, type TaskState, taskStatus } from "./task.js";
import type { Decision } from "./task-repair.js";
import type { Moment } from "./times.js";
import { pause } from "./waits.js";
import type { Fields } from "./wire.js";
import { listedTags } from "./wire.js";

const FILTERS = [
  "state",
  "session",
  "since",
  "until",
  "msgId",
  "tags",
  "waiting",
  "error",
  "errorGroup",
  "warnings",
] as const;
const COUNT_OPTIONS: string[] = [...FILTERS, "timeoutMs", "signal"];

/** Selects the tasks that match all of its fields. */
export interface TaskFilter {
  /** One or several states, or `open` for all tasks that have not ended. */
  state?: TaskState | "open" | TaskState[];
  session?: Address;
  /** The time of the latest change. */
  since?: Moment;
  until?: Moment;
  msgId?: string;
  /** Tasks with all these tags. */
  tags?: Iterable<string>;
  /** A `waitingCode`, such as `signal` or `paused`. */
  waiting?: string;
  /** A part of the `reason`, in any case. */
  error?: string;
  /** A `group` from `taskCount`. */
  errorGroup?: string;
  /** Only tasks that have replay warnings. */
  warnings?: boolean;
}

export interface TaskListOptions extends TaskFilter, CallOptions {
  limit?: number;
  /** The `next` of the previous page. */
  after?: string;
}

export interface TaskCount {
  total: number;
  states: Partial<Record<TaskState, number>>;
  /** Reasons that differ only in ids and numbers are one group. */
  errors: { group: string; count: number }[];
}

export type BulkAction = "retry" | "cancel" | "resume" | "delete" | Decision;

/** `timeoutMs` is the deadline of each request. */
export interface BulkOptions extends TaskFilter, CallOptions {
  /** Only count the tasks. */
  dryRun?: boolean;
  /** Tasks per second. */
  rate?: number;
  /** For `retry`: the name of a step. */
  fromStep?: string;
  /** For `cancel`: the reason of the cancellation. */
  reason?: string;
  onProgress?(soFar: BulkResult): unknown;
}

export interface BulkResult {
  total: number;
  done: number;
  failed: number;
  /** The first 20. */
  failures: { task: string; code: string; error: string }[];
  /**
   * When the operation began, only for `accept` and `run`. As `until`, it selects the pauses that a
   * dry run counted.
   */
  startedMs?: number;
}

/** See `Client.taskList`. */
export async function listTasks(
  client: CommandClient,
  mailAddress: string,
  options: TaskListOptions,
): Promise<TaskPage> {
  const { limit, after, timeoutMs, signal } = options;
  const filter = filterFields(options);
  const reply = await withSession(client, options, (session) =>
    client.command(
      "TASK.LIST",
      [mailAddress],
      { ...filter, session, limit, after, why: true },
      { timeoutMs, signal },
    ),
  );
  const address = publicAddress(client.names.known(mailAddress));
  return {
    tasks: reply.tasks.map((task: Fields) => taskStatus(`${address}/${task.task}`, task)),
    next: reply.next ?? undefined,
  };
}

/** See `Client.taskCount`. */
export async function countTasks(
  client: CommandClient,
  address: string,
  options: TaskFilter & CallOptions,
): Promise<TaskCount> {
  const {
    total = 0,
    states = {},
    errors = [],
  } = await lastReply(client, { name: "TASK.COUNT", address }, options);
  return { total, states, errors };
}

/** See `Client.taskBulk`. */
export async function changeTasks(
  client: CommandClient,
  address: string,
  action: BulkAction,
  options: BulkOptions,
): Promise<BulkResult> {
  const { dryRun, rate, fromStep, reason, onProgress, ...filter } = options;
  const empty = FILTERS.find((name) => name in filter && (filter[name] ?? "") === "");
  if (empty)
    throw invalidRequest(
      `the filter \`${empty}\` has no value; without it, more tasks would be selected`,
    );
  const fields = { action, dry_run: dryRun || undefined, rate, from_step: fromStep, reason };
  const resultIn = (reply: Fields) => bulkResult(reply, publicAddress(client.names.known(address)));
  const onReply = (reply: Fields) => onProgress?.(resultIn(reply));
  return resultIn(await lastReply(client, { name: "TASK.BULK", address, fields, onReply }, filter));
}

function bulkResult(
  { total = 0, done = 0, failed = 0, failures = [], started_ms: startedMs }: Fields,
  address: string,
): BulkResult {
  return {
    total,
    done,
    failed,
    failures: failures.map((each: Fields) => ({ ...each, task: `${address}/${each.task}` })),
    ...(startedMs ? { startedMs } : {}),
  };
}

/** A command whose replies are cumulative. */
interface Scan {
  name: string;
  address: string;
  fields?: Fields;
  onReply?(reply: Fields): unknown;
}

async function lastReply(
  client: CommandClient,
  scan: Scan,
  options: TaskFilter & CallOptions,
): Promise<Fields> {
  // A misspelled filter or `dryRun` would delete too much.
  const unknown = Object.keys(options).find((name) => !COUNT_OPTIONS.includes(name));
  if (unknown) throw invalidRequest(`\`${unknown}\` is neither a filter nor an option`);
  const { timeoutMs, signal } = options;
  const filter = filterFields(options);
  for (let after: string | undefined; ;) {
    const reply = await withSession(client, options, (session) =>
      client.command(
        scan.name,
        [scan.address],
        { ...scan.fields, filter: { ...filter, session }, after },
        { timeoutMs, signal },
      ),
    );
    await scan.onReply?.(reply);
    after = reply.next;
    if (!after) return reply;
    if (reply.pause_ms) await pause(reply.pause_ms, signal);
  }
}

function withSession(
  client: CommandClient,
  options: TaskListOptions,
  request: (session?: string) => Promise<Fields>,
): Promise<Fields> {
  return client.names.use(String(options.session ?? ""), options, (session) =>
    request(session || undefined),
  );
}

function filterFields({
  state,
  since,
  until,
  msgId,
  tags,
  waiting,
  error,
  errorGroup,
  warnings,
}: TaskFilter): Fields {
  return {
    state,
    since: since?.valueOf(),
    until: until?.valueOf(),
    msg_id: msgId?.toString(),
    tags: listedTags(tags),
    waiting,
    error,
    error_group: errorGroup,
    warnings: warnings || undefined,
  };
}
