/**
 * Task groups: many tasks of one mailbox that a caller submits and follows together. docs/build/tasks.md has the rules.
 *
 * The broker knows each task of a group by its index. So a caller can send all tasks again, and only the missing ones are new.
 *
 * The id of a sealed group also names its agent and contains an id, as that of a sealed task does. The id of the first message of
 * each task follows from this id and the index. So the broker cannot exchange the results of two tasks.
 */

import type { CommandClient } from "./commands.js";
import {
  invalidRequest,
  Mq9Error,
  RequestTimeout,
  TaskEnded,
  TaskFailed,
  UnavailableError,
} from "./errors.js";
import { digestText, groupDigest, keyedDigests } from "./input-digest.js";
import { type Address, Capability, type Payload, publicAddress } from "./message.js";
import { shortReason } from "./reason.js";
import { type CallOptions, GRACE_MS } from "./retry.js";
import { checked, checkSchema, type WithSchema } from "./schemas.js";
import { checkSealOptions, newHead, newId } from "./sealing.js";
import { followRequest, splitId, Task, type TaskState, WAIT_MS, waitUntil } from "./task.js";
import type { Untyped } from "./values.js";
import { type Encoded, encodeMessage, type Fields, type SendOptions, sendHeaders } from "./wire.js";

const TASKS_MAX = 100_000; // the limit of the broker
const BATCH_REQUESTS_MAX = 100; // requests in flight; they share a commit
const BATCH_BYTES_MAX = 4 * 1024 * 1024; // of their payloads, so that the last one is answered before its deadline

/** The state of a task group. */
export interface TaskGroupStatus {
  count: number;
  /** How many of the tasks the broker has. */
  sent: number;
  /** The number of tasks in each state that has any. */
  states: Partial<Record<TaskState, number>>;
  /** No more tasks will end. */
  ended: boolean;
  canceled: boolean;
}

/** A task of a group. */
export type GroupTask = Task & { readonly index: number };

/** Tasks that any client can follow: `id` is a text, which `Client.taskGroup` accepts. It is a secret, as that of a task. */
export class TaskGroup {
  readonly #client: CommandClient;
  readonly #parts: ReturnType<typeof splitId>;

  /** @internal */
  constructor(
    client: CommandClient,
    readonly id: string,
  ) {
    this.#client = client;
    this.#parts = splitId(id, "a task group: ADDRESS/GROUP");
    if (this.#parts.keyId) client.sealer.nameOf(this.#parts.keyId); // throws NO_KEY
  }

  /** The state of the group now. Throws NotFound if it does not exist. */
  async status(options: CallOptions = {}): Promise<TaskGroupStatus> {
    const reply = await this.#command("TASKGROUP.GET", { limit: 0 }, options);
    const { count, sent = 0, states = {}, ended = false, canceled = false } = reply;
    return { count, sent, states, ended, canceled };
  }

  /** Each task when it has ended, also without a result. `task.index` is the position of its payload. */
  async *asCompleted({
    signal,
  }: {
    signal?: AbortSignal;
  } = {}): AsyncGenerator<GroupTask, void, void> {
    for await (const { tasks } of this.#pages(Number.POSITIVE_INFINITY, signal)) yield* tasks;
  }

  /**
   * Each task that waits for an answer, once for each question, until the group has ended. With `follow: false`, only those that
   * wait now. `task.question` is what it or one of its subtasks asks, and `task.answer` answers this question.
   */
  async *questions(
    options: { follow?: boolean; signal?: AbortSignal } = {},
  ): AsyncGenerator<GroupTask, void, void> {
    const { follow = true, signal } = options;
    // No end of a task ends the wait. The first request lists the questions that are open already.
    const fields = {
      after: TASKS_MAX,
      questions_after: 0,
      limit: BATCH_REQUESTS_MAX,
      max_wait_ms: 0,
      subtasks: true,
    };
    for (;;) {
      const reply = await followRequest(
        this.#client,
        `task group ${this.id}`,
        Number.POSITIVE_INFINITY,
        () => this.#command("TASKGROUP.GET", fields, { signal }),
      );
      for (const item of reply.questions) {
        const task = this.#task(item) as GroupTask;
        const isOpen = item.question
          ? task.setQuestion(item.question)
          : task.readQuestion(item.generation, signal);
        if (await isOpen) yield task;
      }
      if (reply.ended || (reply.next_question === fields.questions_after && !follow)) return;
      fields.questions_after = reply.next_question;
      fields.max_wait_ms = follow ? WAIT_MS : 0;
    }
  }

  /**
   * Wait until all tasks have ended, and return their results in the order of the payloads.
   *
   * Throws TaskFailed as soon as one task has ended without a result; the error has its `index`. Throws RequestTimeout after
   * `timeoutMs`, which is unlimited by default. The other tasks continue in both cases.
   */
  results<Result>(options: CallOptions & WithSchema<Result>): Promise<Result[]>;
  results<Result = Untyped>(options?: CallOptions): Promise<NoInfer<Result>[]>;
  results(options?: CallOptions): Promise<Untyped[]>;
  async results({
    timeoutMs = Number.POSITIVE_INFINITY,
    signal,
    schema,
  }: CallOptions & Partial<WithSchema> = {}): Promise<unknown[]> {
    checkSchema(schema);
    const endMs = performance.now() + timeoutMs;
    const results = new Map<number, unknown>();
    let count = 0;
    for await (const page of this.#pages(endMs, signal)) {
      count = page.count;
      await forAll(page.tasks, signal, async (task, signal) => {
        const result = await task.result({ timeoutMs: endMs - performance.now(), signal });
        results.set(task.index, await checked(schema, result, `result[${task.index}]`));
      });
      if (!page.isLast && performance.now() >= endMs) {
        throw new RequestTimeout(
          "TIMEOUT",
          `not all results after ${timeoutMs / 1000} s: ${results.size} tasks are completed`,
        );
      }
    }
    if (results.size < count) {
      throw new TaskFailed(
        `the group has ended without ${count - results.size} of its ${count} tasks`,
        "canceled",
      );
    }
    return Array.from({ length: count }, (_, index) => results.get(index));
  }

  /** Cancel all tasks that have not ended. */
  async cancel(reason?: string, options: CallOptions = {}): Promise<void> {
    await this.#command(
      "TASKGROUP.CANCEL",
      { reason: shortReason(reason ?? "") || undefined },
      options,
    );
  }

  /** The tasks in the order of their ends, and the number of all tasks. No request waits beyond `endMs`. */
  async *#pages(
    endMs: number,
    signal?: AbortSignal,
  ): AsyncGenerator<{ tasks: GroupTask[]; count: number; isLast: boolean }> {
    const startMs = performance.now();
    for (let after = 0, isLast = false, isQuestionLogged = false; !isLast;) {
      const reply = await followRequest(this.#client, `task group ${this.id}`, endMs, () => {
        const { waitMs, timeoutMs } = waitUntil(this.#client, endMs);
        const fields = { after, limit: BATCH_REQUESTS_MAX, max_wait_ms: waitMs };
        return this.#command("TASKGROUP.GET", fields, { timeoutMs, signal });
      }).catch((failure) => {
        throw this.#client.errorAtLimit(failure, startMs);
      });
      if (reply.questions?.length && !reply.tasks.length && !isQuestionLogged) {
        const advice = "use `questions`, or `mq9 task group questions`";
        this.#client.logger.warn(`a task of a group waits for an answer: ${advice}`);
        isQuestionLogged = true;
      }
      after = reply.next;
      isLast = reply.ended && (!reply.tasks.length || after >= reply.sent);
      yield {
        tasks: reply.tasks.map((item: Fields) => this.#task(item)),
        count: reply.count,
        isLast,
      };
    }
  }

  #task({ task, index }: Fields): Task {
    const { address, keyId, sealedId } = this.#parts;
    return new Task(
      this.#client,
      `${address}/${task}${keyId && `.${keyId}.${firstId(sealedId, index)}`}`,
      index,
    );
  }

  async #command(name: string, fields: Fields, options: CallOptions): Promise<Fields> {
    const tokens = [this.#parts.address, this.#parts.name];
    return this.#client.command(name, tokens, fields, { ...options, waitMs: fields.max_wait_ms });
  }
}

/** The message that opens a task of a group. */
interface Item {
  index: number;
  message: Encoded;
}

/** The fields of TASKGROUP.CREATE that tell a repetition from a reused `msgId`. */
function inputFields(client: CommandClient, items: Item[], options: SendOptions): Fields {
  const { msgId, sealFor, useExisting } = options;
  if (!msgId) return {};
  const digest = groupDigest(items.map(({ message }) => message));
  const input_digest = sealFor
    ? keyedDigests(client.sealer.requireKeys().keys.own, newId(msgId), digest)
    : digestText(digest);
  return { input_digest, use_existing: useExisting || undefined };
}

/** Create a group, or find it, and send its tasks. After an error that needs no broker, nothing is sent. */
export async function submitGroup(
  client: CommandClient,
  to: Address | Capability,
  payloads: Iterable<Payload>,
  options: SendOptions,
): Promise<TaskGroup> {
  if (options.key)
    throw invalidRequest("`submitMany` has no `key`: each task would replace the one before it");
  checkSealOptions(options, "sealFor");
  const { msgId, sealFor, timeoutMs, signal } = options;
  const items = await encodeAll(payloads, sendHeaders(options));
  let address = await client.mailboxOf(to, options);
  const sealedId = newId(msgId);
  const headOf = (index: number) => newHead("message", address, firstId(sealedId, index));
  const isSealed = sealFor !== undefined && sealFor !== null;
  // This throws NO_KEY, and the errors for options that exclude `sealFor`.
  if (isSealed) await client.sealer.sealMessage(sealFor, headOf(0), (items[0] as Item).message);
  const seal = isSealed ? `.${client.sealer.recipient(sealFor).id}.${sealedId}` : "";

  const creation = { msgId: msgId || client.nextId(), timeoutMs, signal };
  const fields = { count: items.length, ...inputFields(client, items, options) };
  const reply = await client.command("TASKGROUP.CREATE", [address], fields, creation);
  address = client.names.known(address);
  const group = new TaskGroup(client, `${publicAddress(address)}/${reply.group}${seal}`);
  if (reply.duplicate) {
    const { canceled, sent, count } = await group.status({ timeoutMs, signal });
    if (canceled || sent === count) return group;
  }
  const send = async ({ index, message: [raw, headers] }: Item, signal?: AbortSignal) => {
    const extra = {
      ...headers,
      "mq9-msg-id": client.nextId(),
      "mq9-task": "new",
      "mq9-task-group": `${reply.group}.${index}`,
    };
    await client.post(
      to instanceof Capability ? to : address,
      raw,
      { sealFor, session: options.session, timeoutMs, signal },
      extra,
      isSealed ? headOf(index) : undefined,
    );
  };
  try {
    for (const batch of batches(items)) await forAll(batch, signal, send);
  } catch (failure) {
    if (failure instanceof TaskEnded) return group; // somebody has canceled the group
    // Without `msgId`, no program could get the results of the tasks that are sent.
    if (msgId) throw failure;
    const canceling = group.cancel("not all tasks of the group could be sent");
    const isOutage = failure instanceof UnavailableError; // then the call has used its time
    await client.waitFor(canceling, isOutage ? GRACE_MS : client.timeoutMs).catch(() => {});
    throw failure;
  }
  return group;
}

/** Throws INVALID_REQUEST for a value that is probably one payload. */
async function encodeAll(
  payloads: Iterable<Payload>,
  headers: Record<string, string>,
): Promise<Item[]> {
  const isSingle =
    typeof payloads === "string" || ArrayBuffer.isView(payloads) || payloads instanceof Map;
  if (isSingle || typeof payloads?.[Symbol.iterator] !== "function") {
    throw invalidRequest("payloads must be an array with one payload for each task");
  }
  const range = `a group has 1 to ${TASKS_MAX} tasks`;
  const items: Item[] = [];
  for (const payload of payloads) {
    const index = items.length;
    if (index === TASKS_MAX) throw invalidRequest(`payloads has too many items: ${range}`); // a generator may have no end
    try {
      items.push({
        index,
        message: encodeMessage(
          payload instanceof Blob ? await payload.arrayBuffer() : payload,
          headers,
        ),
      });
    } catch (failure) {
      throw withIndex(failure, index);
    }
  }
  if (!items.length) throw invalidRequest(`payloads is empty: ${range}`);
  return items;
}

/** The tasks that are sent together. */
function* batches(items: Item[]): Generator<Item[]> {
  let first = 0;
  let sizeBytes = 0;
  for (const { index, message } of items) {
    const end = index + 1;
    sizeBytes += message[0].length;
    if (end - first < BATCH_REQUESTS_MAX && sizeBytes < BATCH_BYTES_MAX && end < items.length)
      continue;
    yield items.slice(first, end);
    first = end;
    sizeBytes = 0;
  }
}

/**
 * Run a call for all items at the same time, and wait for all calls. Throws the error of the first item that has failed.
 *
 * Each call gets its own signal, because Node.js warns if one signal has more than ten listeners.
 */
async function forAll<T extends { index: number }>(
  items: T[],
  signal: AbortSignal | undefined,
  call: (item: T, signal?: AbortSignal) => Promise<void>,
): Promise<void> {
  signal?.throwIfAborted();
  const controllers = signal ? items.map(() => new AbortController()) : [];
  const onAbort = () => {
    for (const controller of controllers) controller.abort(signal?.reason);
  };
  signal?.addEventListener("abort", onAbort);
  const outcomes = await Promise.allSettled(
    items.map((item, position) => call(item, controllers[position]?.signal)),
  );
  signal?.removeEventListener("abort", onAbort);
  for (const [position, outcome] of outcomes.entries()) {
    if (outcome.status === "rejected")
      throw withIndex(outcome.reason, (items[position] as T).index);
  }
}

function withIndex(failure: unknown, index: number): unknown {
  if (failure instanceof Mq9Error) failure.index = index;
  return failure;
}

/** The id of the envelope that opens a task of a sealed group. */
function firstId(sealedId: string, index: number): string {
  return newId(`${sealedId}.${index}`);
}
