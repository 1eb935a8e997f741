/** A task as its caller sees it: the caller can disconnect, and any client can continue with the id of the task. */

import { type Answered, answeredFrom, ON_BEHALF_OF, RECORD_KEY, UNSEEN } from "./answer-records.js";
import type { CommandClient, CommandOptions } from "./commands.js";
import {
  type Content,
  inlineContent,
  loadContent,
  openContent,
  resultContent,
  resultValue,
  saveContent,
} from "./content.js";
import {
  invalidRequest,
  NotFound,
  noKey,
  notSealed,
  RequestTimeout,
  TaskChanged,
  TaskEnded,
  UnavailableError,
} from "./errors.js";
import { taskFailure } from "./failures.js";
import { checkName, resultIn, storedName } from "./history.js";
import { type Label, labelIn } from "./labels.js";
import { type Payload, publicAddress } from "./message.js";
import {
  clusterOf,
  fileIn,
  nameCluster,
  type Reference,
  type Repeater,
  referenceIn,
} from "./objects.js";
import { type Question, questionFrom } from "./questions.js";
import { describe, shortReason } from "./reason.js";
import type { StepKind } from "./replay/journal.js";
import {
  Backoff,
  type CallOptions,
  Closed,
  callUntil,
  Event,
  GRACE_MS,
  timeLeftMs,
} from "./retry.js";
import { type Routing, routingFrom } from "./routing.js";
import { checked, checkSchema, type WithSchema } from "./schemas.js";
import {
  checkSealOptions,
  type Head,
  isSealedValue,
  newHead,
  newId,
  type TaskSeal,
} from "./sealing.js";
import { hideTaskIds } from "./task-references.js";
import {
  type Decision,
  type Pause,
  pauseIn,
  type RetryOptions,
  sendCorrection,
} from "./task-repair.js";
import { type DueOptions, dueFields, wholeMs } from "./times.js";
import { type Usage, usageIn } from "./usage.js";
import type { Untyped } from "./values.js";
import { decodePayload, encodeJson, jsonCopy, kindOf } from "./values.js";
import { type Fields, header, messageFrom, messagePayload, OBJECT, SEALED } from "./wire.js";

export const WAIT_MS = 30_000; // one TASK.GET waits this long
const LOOK = { limit: 0, why: true }; // with `why`, a result does not count as delivered
export const GENERATION_MAX = 2 ** 53; // no task has so many events: a TASK.GET for later ones waits for the end of the task
const EVENTS_MAX = 1000;
const WHY_MS = 1000; // after its deadline, `result` waits this long for the reason
// Of a row. The second line is what a replay needs to restore the type.
const VALUE_FIELDS = [
  ..."result bytes parts default id node reason state candidates exception nested_keys base $sealed".split(
    " ",
  ),
  ..."types fits unfit class subclasses".split(" "),
];
const BASE64 = /^[A-Za-z0-9+/]*={0,2}$/;
// With its generation. The zeros mark a question beside another wait.
const OWN_QUESTION = /^(?:0{16})?\.(\d+)$/;
const SEALED_ID = /^([^.]+)\.([0-9a-f]{16})\.([0-9a-f]{32})$/; // the task, the key of its agent, its first message

/** The state of a task. In the last four states, the task has ended. */
export type TaskState =
  | "submitted"
  | "working"
  | "input-required"
  | "auth-required"
  | "completed"
  | "failed"
  | "rejected"
  | "canceled";

/** Something that happened to a task. */
export interface TaskEvent {
  /** The events of a task have the numbers 1, 2, 3 ... */
  generation: number;
  /** The state of the task afterwards. */
  state: TaskState;
  timeMs: number;
  /** What the worker reported or asked, or what the caller sent; null for a large file or a sealed message. */
  // biome-ignore lint/suspicious/noExplicitAny: the programs define it
  value: any;
  reason: string;
}

/** The state of a task, and its result if it is completed. */
export interface TaskStatus {
  id: string;
  state: TaskState;
  hasEnded: boolean;
  /** The number of the latest event. */
  generation: number;
  /** Counts all runs, also those after a wait. */
  attempt: number;
  failedAttempts: number;
  createdMs: number;
  updatedMs: number;
  /** The deadline of the task; 0 means none. */
  deadlineMs: number;
  /** When a delayed task becomes due; 0 for other tasks. */
  dueMs: number;
  reason: string;
  session: string;
  /** Why the task waits: a sentence, and a code such as `no_worker`. Both are empty if it runs or has ended. */
  waiting: string;
  waitingCode: string;
  /** The msgId and the tags, as the caller has submitted them. */
  msgId: string;
  tags: string[];
  /** The steps that have been running for more than a second. */
  running: string[];
  /** The start of the task's input. Only tasks in a list have it. */
  inputPreview: string;
  /**
   * The signals that the task has accepted and its function has not read, once the task has ended.
   */
  unreadSignals: { number: number; name: string; timeMs: number }[];
  /** Who has answered the questions of the task, the oldest answer first. */
  answers: Answered[];
  /** The number of replay warnings. `Task.steps` has their texts. */
  warnings: number;
  /** The calls that differ, if a replay has paused the task. */
  pause: Pause | null;
  /** Present if the task was sent to a Capability: why this agent has it. */
  routing?: Routing;
  /** Present if the task or its subtasks have called language models. */
  usage?: Usage;
  // biome-ignore lint/suspicious/noExplicitAny: the programs define it
  result: any;
  /** Present if the result is large or a file. Then `result` only says where it is: use `Task.result` or `Task.openResult`. */
  resultObject?: true;
}

/** One item of `Task.tree`. */
export interface TaskNode
  extends Pick<TaskStatus, "state" | "reason" | "attempt" | "createdMs" | "updatedMs" | "usage"> {
  /** The name of the task in the tree, and the name of its parent. */
  node: string;
  parent: string | null;
  mailAddress: string;
  agent: string;
  /** The id for `Client.task`; empty if this client may not read the subtask. */
  id: string;
  question: Question | null;
}

/** One run of a function. Only clients that may receive from the mailbox get `worker` and `traceback`. */
export interface Attempt {
  attempt: number;
  worker: string;
  startedMs: number;
  /** When the attempt ended; 0 while it runs. */
  endedMs: number;
  outcome: string;
  reason: string;
  traceback: string;
}

/** What a function has stored. Of a sealed task, `name` is a hash, and there is no result. */
export interface StoredStep {
  number: number;
  /** `failure` is one try of a step, `wait` the start of a wait for a signal, and `result` that of a subtask. */
  kind: StepKind;
  name: string;
  timeMs: number;
  attempt: number;
  durationMs: number;
  dueMs: number;
  error: string;
  /** Who has answered, if this is an answer with a record. It is a part of the result. */
  answered?: Answered;
  /** The model and its usage, if the step has called a language model. */
  model?: string;
  usage?: Usage;
  /**
   * The result of the step. Only clients that may receive from the mailbox get it. A large result
   * is a reference.
   */
  // biome-ignore lint/suspicious/noExplicitAny: the programs define it
  result: any;
}

/** The result of a task as its status has it. */
export type Completed = Pick<TaskStatus, "result" | "resultObject"> & { hasFiles?: boolean };

/** A status, with what only the client needs. @internal */
export interface DecodedStatus {
  status: TaskStatus;
  hasFiles?: boolean;
  /** The reason of a task that has ended has no text of an error. */
  isDeliberate?: boolean;
}

/** The options of `Task.answer`. */
export interface AnswerOptions extends CallOptions {
  /** The `id` of a Question. */
  question?: string;
  /** The person for whom this program answers. The task stores it as the claim of the program's user. */
  onBehalfOf?: string;
}

export interface StreamOptions {
  /** The `cursor` of an earlier item. */
  after?: string | null;
  questions?: boolean;
  /** Whether to include reasoning, tool calls, their results and custom events. */
  typed?: boolean;
  signal?: AbortSignal;
}

/** One item of `Task.stream`. */
export interface Part extends Label {
  /**
   * `part`: the function has emitted `value`. `summary`: `value` is the joined text of older parts. `restart`: the earlier parts
   * are void, for example of a failed attempt. `result`: `value` is the result of the task, and this is the last item.
   * `question`: `value` is a Question.
   */
  kind: "part" | "summary" | "restart" | "result" | "question";
  /** Pass it as `after` to continue behind this item. */
  cursor: string;
  // biome-ignore lint/suspicious/noExplicitAny: the programs define it
  value: any;
  /** The number of parts that a summary leaves out. */
  omitted: number;
  /** The text that this item adds to the output; empty for other values, a restart and the result. */
  text: string;
}

/** Tasks, the latest change first. Pass `next` as `after` to get the next page. */
export interface TaskPage {
  tasks: TaskStatus[];
  next?: string;
}

/**
 * A task that any client can follow: `id` is a text, which `Client.task` accepts. The id is a secret: who knows it can read the
 * task, answer its questions, and cancel it.
 *
 * The id of a sealed task also names its agent and its first message. The client then accepts only values that this agent has
 * sealed for this task, and throws NOT_SEALED for all others.
 */
export class Task {
  /** The position of its payload, if a `TaskGroup` has returned the task. */
  readonly index?: number;
  /** What the task asks, if `TaskGroup.questions` has returned it. */
  // biome-ignore lint/suspicious/noExplicitAny: the programs define it
  question?: any;
  readonly #firstAddress: string;
  readonly #givenAddress: string; // unlike the id, it can have the owner token
  readonly #task: string;
  #address: string; // changes when the broker moves the task to another agent
  readonly #seal?: TaskSeal;
  #lastEvent = 0;
  #question: unknown; // the value of this event, as the broker has it
  readonly #askers = new Map<string, TaskSeal>(); // by the ids of the sealed questions of subtasks
  #knowsOwnQuestion = false; // then an answer without an id is never for a subtask
  #shownQuestion?: string; // the id of the last one in the live output
  #subtaskQuestion?: string; // its id, if `TaskGroup.questions` has returned the task
  readonly #repeat: Repeater = (send) => this.request(send);

  /** @internal */
  constructor(
    private readonly client: CommandClient,
    readonly id: string,
    index?: number,
    givenAddress = "",
  ) {
    const { address, name, keyId, sealedId } = splitId(id, "a task: ADDRESS/TASK");
    this.#firstAddress = this.#address = address;
    this.#givenAddress = givenAddress;
    this.#task = name;
    this.index = index;
    if (keyId) this.#seal = { address, id: sealedId, agent: client.sealer.nameOf(keyId) };
  }

  /** @internal */
  protected get isSealed(): boolean {
    return this.#seal !== undefined;
  }

  /** The state of the task now. Throws NotFound if it does not exist. */
  async status(options: CallOptions = {}): Promise<TaskStatus> {
    const fields = { limit: 0, why: true };
    const { status } = await this.#status(await this.#get(fields, options));
    if (status.waitingCode !== "paused" || status.pause) return status;
    // Of a private mailbox, only the owner gets the details of a pause.
    await this.#openWithKey(options);
    return (await this.#status(await this.#getAt(this.#ownerAddress(), fields, options))).status;
  }

  /** What the caller has sent; a large file as an Attachment. Null if it is sealed, or the broker has it no more. */
  input<Input = Untyped>(options?: CallOptions): Promise<NoInfer<Input>>;
  input(options?: CallOptions): Promise<Untyped>;
  async input(options: CallOptions = {}): Promise<unknown> {
    const { input } = await this.#get({ limit: 0, details: true }, options);
    if (!input || this.#seal || header(input.headers ?? {}, SEALED) !== undefined) return null;
    const message = messageFrom({ msg_id: 0, ...input });
    this.client.objects.attach(message);
    return message.isReference ? message.file : message.value;
  }

  /** The latest attempts, the oldest first. */
  async attempts(options: CallOptions = {}): Promise<Attempt[]> {
    await this.#openWithKey(options); // only the owner gets tracebacks
    const { attempts = [] } = await this.#get({ limit: 0, details: true }, options);
    return attempts.map((item: Fields) => {
      const { attempt, worker = "", outcome = "", reason = "", traceback = "" } = item;
      return {
        attempt,
        worker,
        startedMs: item.started_ms ?? 0,
        endedMs: item.ended_ms ?? 0,
        outcome,
        reason,
        traceback,
      };
    });
  }

  /** This task, and then all of its subtasks at any depth, the oldest first. */
  async tree(options: CallOptions = {}): Promise<TaskNode[]> {
    await this.#get(LOOK, options); // finds the current address
    const nodes: TaskNode[] = [];
    let after: string | undefined;
    do {
      const reply = await this.#command("TASK.TREE", this.#address, { after }, options);
      for (const item of reply.tasks) {
        const { node, parent = null, mail_address: mailAddress, agent = "", task } = item;
        const { id, state, reason, attempt, createdMs, updatedMs } = taskStatus(
          task ? `${mailAddress}/${task}` : "",
          item,
        );
        const question = item.question ? await this.#openQuestion(item.question) : null;
        nodes.push({
          node,
          parent,
          mailAddress,
          agent,
          id,
          state,
          reason,
          attempt,
          createdMs,
          updatedMs,
          question,
          ...usageIn(item),
        });
      }
      after = reply.next;
    } while (after);
    return nodes;
  }

  /** What the function has stored: steps, failed tries, sleeps, signals ... `after` is the `number` of a known one. */
  async steps({ after, ...options }: CallOptions & { after?: number } = {}): Promise<StoredStep[]> {
    await this.#get(LOOK, options); // finds the current address
    await this.#openWithKey(options); // only the owner gets results
    const steps: StoredStep[] = [];
    do {
      const reply = await this.#command(
        "TASK.STEPS",
        this.#address,
        { after, values: true },
        options,
      );
      steps.push(
        ...(reply.steps ?? []).filter(({ kind }: Fields) => kind !== "calls").map(storedStep),
      );
      after = reply.next;
    } while (after);
    return steps;
  }

  /**
   * Decodes the question of a sealed subtask. Null: it is not sealed for this caller, so the broker
   * could have invented it.
   */
  async #questionOfSubtask(fields: Fields, seal: TaskSeal): Promise<Question | null> {
    const { id, sealed } = fields;
    if (!sealed) return null;
    try {
      const { value, head, sender } = await this.client.sealer.openQuestion(sealed, seal);
      // The first one stays, so the broker cannot exchange a question that the caller has read.
      const asker = this.#askers.get(id) ?? { address: head.to, id: head.id, agent: sender };
      if (asker.id !== head.id || asker.agent !== sender) return null;
      this.#askers.set(id, asker);
      return questionFrom({ ...unsealedFields(fields), agent: sender, question: value });
    } catch (failure) {
      this.client.logger.warn(`cannot open the question of a subtask: ${failure}`);
      return null;
    }
  }

  /** Decodes a question. For a sealed task, this keeps only what an agent has signed. */
  async #openQuestion(fields: Fields): Promise<Question | null> {
    if (!this.#seal) return questionFrom(fields);
    if (!OWN_QUESTION.test(fields.id)) return this.#questionOfSubtask(fields, this.#seal);
    const { value } = await this.client.sealer.openValue(fields.question, "event", this.#seal);
    return questionFrom({ ...unsealedFields(fields), agent: fields.agent, question: value });
  }

  /**
   * Decodes the status in a reply. In a sealed task, the field `result` contains the result, or the
   * reason for a failure.
   */
  async #status(fields: Fields): Promise<DecodedStatus> {
    let hasFiles: boolean | undefined = fields.result_files;
    const status = taskStatus(this.id, fields);
    // Of a sealed result, only its signed head says that it is a reference.
    if (this.#seal || isSealedValue(status.result)) delete status.resultObject;
    if (this.#seal && status.state === "completed") {
      const { value, head } = await this.client.sealer.openValue(
        status.result,
        "result",
        this.#seal,
      );
      status.result = value;
      hasFiles = head.files;
      if (head.object) status.resultObject = true;
    } else if (this.#seal && status.result !== null) {
      status.reason = describe(
        (await this.client.sealer.openValue(status.result, "reason", this.#seal)).value,
      );
      status.result = null;
    }
    if (hasFiles || status.resultObject) nameCluster(status.result, clusterOf(this.#address));
    const isFile = hasFiles && !status.resultObject && fileIn(status.result);
    if (isFile) return { status: { ...status, resultObject: true } };
    // The broker cannot redact the reason of a sealed task.
    return { status, hasFiles, isDeliberate: !this.#seal && !fields.raised };
  }

  async #event(fields: Fields): Promise<TaskEvent> {
    const { message } = fields;
    let value = fields.event ?? null;
    if (message) {
      const headers = message.headers ?? {};
      const isOpaque =
        this.#seal || [SEALED, OBJECT].some((name) => header(headers, name) !== undefined);
      value = isOpaque ? null : decodePayload(messagePayload(message), headers);
    } else if (this.#seal && value !== null) {
      value = (await this.client.sealer.openValue(value, "event", this.#seal)).value;
    }
    return {
      generation: fields.generation,
      state: fields.state,
      timeMs: fields.time_ms,
      value,
      reason: fields.reason ?? "",
    };
  }

  /**
   * Wait until the task has ended, and return its result.
   *
   * Throws TaskFailed if there is none, and RequestTimeout after `timeoutMs`, which is unlimited by default. The task continues
   * in this case. A large result is loaded, up to 256 MiB; `openResult` has no such limit. A file is a Uint8Array.
   */
  result<Result>(options: CallOptions & WithSchema<Result>): Promise<Result>;
  result<Result = Untyped>(options?: CallOptions): Promise<NoInfer<Result>>;
  result(options?: CallOptions): Promise<Untyped>;
  async result({ schema, ...options }: CallOptions & Partial<WithSchema> = {}): Promise<unknown> {
    checkSchema(schema);
    const downloading = this.#withinLimit(options);
    const result = this.loaded(await this.completed(options), downloading);
    return schema ? checked(schema, await result, "result") : result;
  }

  /** The options for the further requests of a call that begins now, and waits for the result. */
  #withinLimit({ timeoutMs = Number.POSITIVE_INFINITY, signal }: CallOptions): CallOptions {
    return callUntil(performance.now() + timeoutMs, this.client.timeoutMs, signal);
  }

  /** @internal */
  protected async loaded(
    { result, resultObject, hasFiles }: Completed,
    options: CallOptions,
  ): Promise<unknown> {
    if (resultObject) {
      const reference = this.#referenceIn(result);
      const advice = "read it with `openResult` or `saveResult`";
      const content = this.client.objects.content(reference, this.#repeat);
      const data = await loadContent(content, advice, options);
      result = resultValue(data, reference.type);
      if (hasFiles) nameCluster(result, clusterOf(this.#address));
    }
    return hasFiles ? this.client.objects.withFiles(result, this.#repeat) : result;
  }

  /** Wait as `result` does, and return the result as a stream: a file, the UTF-8 of a text, or the JSON of another value. */
  async openResult(options: CallOptions = {}): Promise<ReadableStream<Uint8Array>> {
    return openContent(await this.#resultContent(options), { signal: options.signal });
  }

  /** Write what `openResult` returns to a file. The path gets the complete content, or stays unchanged. */
  async saveResult(path: string, options: CallOptions = {}): Promise<void> {
    const downloading = this.#withinLimit(options);
    await saveContent(await this.#resultContent(options), path, downloading);
  }

  async #resultContent(options: CallOptions): Promise<Content> {
    const { result, resultObject } = await this.completed(options);
    return resultObject
      ? this.client.objects.content(this.#referenceIn(result), this.#repeat)
      : inlineContent(resultContent(result)[0]);
  }

  #referenceIn(result: unknown): Reference {
    const reference = referenceIn(result);
    if (this.#seal && !reference.key) throw notSealed("its reference is invalid");
    return reference;
  }

  /** Waits for a broker, and not for the task. @internal */
  protected async statusNow(): Promise<DecodedStatus> {
    return this.#status(
      await this.#follow(Number.POSITIVE_INFINITY, () => this.#get({ limit: 0 }, {})),
    );
  }

  /** @internal */
  protected async completed({
    timeoutMs = Number.POSITIVE_INFINITY,
    signal,
  }: CallOptions): Promise<Completed> {
    const startMs = performance.now();
    const endMs = startMs + timeoutMs;
    const get = () => {
      const { waitMs, timeoutMs } = waitUntil(this.client, endMs);
      const fields = { after: GENERATION_MAX, limit: 0, max_wait_ms: waitMs };
      return this.#get(fields, { timeoutMs, signal });
    };
    for (let isQuestionLogged = false; ;) {
      const reply = await this.#follow(endMs, get).catch((failure) => {
        throw this.client.errorAtLimit(failure, startMs);
      });
      const { status, ...more } = await this.#status(reply);
      const completed = completedIn({ status, ...more });
      if (completed) return completed;
      if (performance.now() >= endMs) {
        const text = `no result after ${timeoutMs / 1000} s: the task is ${status.state}`;
        const reason =
          (await this.status({ timeoutMs: WHY_MS, signal }).catch(() => status)).waiting ||
          status.reason;
        throw new RequestTimeout("TIMEOUT", reason ? `${text}; ${reason}` : text);
      }
      if (status.state === "input-required" && !isQuestionLogged) {
        this.client.logger.warn(
          `task ${hideTaskIds(this.id)} waits for an answer: use \`events\` and \`answer\`, or \`mq9 task answer\``,
        );
        isQuestionLogged = true;
      }
    }
  }

  /**
   * What has happened to the task, and then new events until it has ended; with `follow: false`, only what has happened.
   *
   * To continue later, pass the `generation` of the last event as `after`.
   */
  async *events(
    options: { after?: number; follow?: boolean; signal?: AbortSignal } = {},
  ): AsyncGenerator<TaskEvent, void, void> {
    const { follow = true, signal } = options;
    let { after = 0 } = options;
    for (let address = this.#firstAddress; ;) {
      const fields = { after, limit: EVENTS_MAX, max_wait_ms: follow ? WAIT_MS : 0 };
      const endMs = follow ? Number.POSITIVE_INFINITY : 0;
      const reply = await this.#follow(endMs, () => this.#getAt(address, fields, { signal }));
      for (const event of reply.events) {
        after = event.generation;
        if (after === reply.generation && reply.moved_to) continue; // the last event before a move is only a reference
        const opened = await this.#event(event);
        this.#lastEvent = after;
        this.#question = event.event;
        this.#knowsOwnQuestion ||= isAsking(event.state);
        if (isAsking(event.state)) this.#shownQuestion = undefined;
        yield opened;
      }
      if (after < reply.generation) continue;
      if (reply.moved_to) address = this.#address = reply.moved_to;
      else if (!follow || hasEnded(reply.state)) return;
    }
  }

  /**
   * The live output of the function, and at last the result. Throws TaskFailed as `result` does.
   *
   * With `questions`, also the open questions of the task and its subtasks.
   */
  async *stream(options: StreamOptions = {}): AsyncGenerator<Part, void, void> {
    const cursor = yield* this.parts(options);
    yield newPart("result", await this.result({ signal: options.signal }), { cursor });
  }

  /** Returns the cursor at the end. @internal */
  protected async *parts(options: StreamOptions): AsyncGenerator<Part, string | undefined, void> {
    const { questions, typed, signal } = options;
    let after = options.after || undefined;
    for (let address = this.#address; ;) {
      const fields = {
        after,
        max_wait_ms: WAIT_MS,
        [questions ? "questions" : "cursors"]: true,
        typed: typed || undefined,
      };
      const reply = await this.#follow(Number.POSITIVE_INFINITY, () =>
        this.#command("TASK.STREAM", address, fields, {
          signal,
          waitMs: WAIT_MS,
        }),
      );
      for (const item of reply.parts ?? []) {
        const part = await this.#part(item);
        if (part.type && !typed) continue; // the broker cannot read a sealed label
        if (part.kind === "question" && part.value) {
          this.#knowsOwnQuestion = OWN_QUESTION.test(part.value.id);
          this.#shownQuestion = part.value.id;
        }
        if (part.kind !== "question" || part.value) yield part;
      }
      after = reply.next;
      if (reply.moved_to) address = this.#address = reply.moved_to;
      else if (reply.ended) return after;
    }
  }

  /**
   * Decodes a part of the live output. For a sealed task, this accepts only values that its agent
   * has sealed: the broker could invent all others. Throws NOT_SEALED.
   */
  async #part({ kind, value = null, ...rest }: Fields): Promise<Part> {
    if (kind === "question") return newPart(kind, await this.#openQuestion(value), rest);
    if (!this.#seal) return newPart(kind, value, rest);
    const position = { omitted: rest.omitted, cursor: rest.cursor };
    if (kind === "summary" || kind === "restart")
      return newPart(kind, kind === "summary" ? "" : null, position);
    const { sealer } = this.client;
    const label: Fields = Object(
      rest.label && (await sealer.openValue(rest.label, "part", this.#seal)).value,
    );
    const opened = await sealer.openValue(value, "part", this.#seal);
    return newPart("part", label.type ? label.value : opened.value, { ...label, ...position });
  }

  /** Set `question` to the value of this event. False: the task does not wait for its answer any more. @internal */
  async readQuestion(generation: number, signal?: AbortSignal): Promise<boolean> {
    const get = () => this.#get({ after: generation - 1, limit: 1 }, { signal });
    const reply = await this.#follow(Number.POSITIVE_INFINITY, get).catch((failure) => {
      if (!(failure instanceof NotFound)) throw failure;
    });
    if (reply?.generation !== generation) return false;
    this.question = (await this.#event(reply.events[0])).value;
    this.#lastEvent = generation;
    this.#question = reply.events[0].event;
    this.#knowsOwnQuestion = true;
    return true;
  }

  /** Set `question` to that of a subtask. False: only its parent can answer it. @internal */
  async setQuestion(fields: Fields): Promise<boolean> {
    const question = await this.#openQuestion(fields);
    this.question = question?.value;
    this.#subtaskQuestion = question?.id;
    return question !== null;
  }

  /**
   * Answer the question that `events` or `stream` has shown last, or else the open one. With the `id` of a Question as
   * `question`, answer that one. It is necessary if several subtasks ask, and for an approval that this object has not
   * shown, unless that is the first question of the task.
   *
   * Returns false if the task does not wait for this answer any more, for example because somebody else has answered.
   */
  async answer(
    payload: Payload,
    { question: given, ...options }: AnswerOptions = {},
  ): Promise<boolean> {
    if (!this.#seal) checkSealOptions(options);
    const { onBehalfOf } = options;
    if (onBehalfOf !== undefined && typeof onBehalfOf !== "string")
      throw invalidRequest("`onBehalfOf` must be the name of a person");
    const reply = await this.#get({ limit: 0 }, options);
    const { state, generation, question_id: openSince } = reply;
    let id = given || this.#subtaskQuestion;
    const mayBeForSubtask = !id && state === "working" && !openSince && !this.#knowsOwnQuestion;
    const only = mayBeForSubtask ? await this.#onlyQuestionOfSubtask(options) : undefined;
    id ||= this.#shownQuestion;
    const ofSubtask = id ? !OWN_QUESTION.test(id) && id : only;
    if (ofSubtask) {
      const answer = this.#seal
        ? await this.#sealForSubtask(ofSubtask, payload, options)
        : (payload ?? null);
      // The id says that somebody has read the question, so `only` is not sent.
      const fields = { id, answer, on_behalf_of: onBehalfOf || undefined };
      return answer !== undefined && isAccepted(this.#change("TASK.ANSWER", fields, options));
    }
    const seen = id ? Number(OWN_QUESTION.exec(id)?.[1]) : this.#lastEvent || generation;
    const isUnseen = !id && !this.#lastEvent;
    if (openSince && seen >= openSince)
      return this.#postAnswer(payload, openSince, isUnseen, options); // other branches may have continued
    if (!isAsking(state) || seen !== generation) return false;
    return this.#postAnswer(payload, generation, isUnseen, options);
  }

  /** The sealed answer, or undefined if the question is closed. */
  async #sealForSubtask(id: string, payload: Payload, options: AnswerOptions): Promise<unknown> {
    const nodes = this.#askers.has(id) ? [] : await this.tree(options);
    const asker = this.#askers.get(id);
    if (!asker) {
      const node = nodes.slice(1).find((each) => id.startsWith(`${each.node}.`));
      const isClosed = node && (node.question || !isAsking(node.state));
      if (isClosed) return undefined;
      throw invalidRequest(`${id} is not the id of a question that this task can answer`);
    }
    const head = { ...newHead("answer", asker.address, newId(), asker.id), type: "json" };
    const json = encodeJson(payload ?? null, "answer");
    return this.client.sealer.sealValue(asker.agent, head, json);
  }

  /** `generation` is that of the event with the question. */
  async #postAnswer(
    payload: Payload,
    generation: number,
    isUnseen: boolean,
    options: AnswerOptions,
  ): Promise<boolean> {
    let question = this.#question;
    if (this.#lastEvent !== generation)
      question = (await this.#get({ after: generation - 1, limit: 1 }, options)).events?.[0]?.event;
    const head = await this.#answerHead(question);
    const headers = {
      "mq9-task": this.#task,
      "mq9-if-generation": String(generation),
      ...(isUnseen && { [UNSEEN]: "true" }),
      ...(options.onBehalfOf && { [ON_BEHALF_OF]: options.onBehalfOf }),
    };
    const sending = { msgId: this.client.nextId(), ...options, sealFor: this.#seal?.agent };
    return isAccepted(
      this.request(() => this.client.post(this.#address, payload, sending, headers, head)),
    );
  }

  async #onlyQuestionOfSubtask(options: CallOptions): Promise<string | undefined> {
    const nodes = await this.tree(options);
    const ids = nodes.slice(1).flatMap(({ question }) => question?.id ?? []);
    if (ids.length <= 1) return ids[0];
    throw invalidRequest(
      `${ids.length} subtasks ask, so the answer needs \`question\`: an id from \`stream\` or \`tree\``,
    );
  }

  /**
   * Send a named value, `true` by default. The function gets it from `waitFor`, also if it calls this later.
   *
   * Signals with the same `msgId` count once. Returns false if the task has ended.
   */
  async signal(
    name: string,
    value?: unknown,
    options: CallOptions & { msgId?: string } = {},
  ): Promise<boolean> {
    const fields = await signalFields(this.client, { name, value }, this.#seal);
    await this.#get(LOOK, options); // finds the current address
    return isAccepted(this.#change("TASK.SIGNAL", fields, options, options.msgId));
  }

  /**
   * Run a task again under its id, if it has ended without a result. Throws TaskChanged if it is open, and TaskEnded.
   *
   * The task keeps its steps. With `fromStep`, it forgets the first one with this name or number and all later ones; with "", all.
   */
  async retry({ fromStep, input, keepSteps, ...options }: RetryOptions = {}): Promise<void> {
    const isName = fromStep && typeof fromStep === "string";
    const steps = { from_step: isName ? this.#storedName(fromStep) : fromStep };
    if (input !== undefined) {
      await this.#correct(input, { ...steps, keep_steps: keepSteps }, options);
    } else if (keepSteps) {
      throw invalidRequest("`keepSteps` needs a new `input`");
    } else {
      await this.#get(LOOK, options); // finds the current address
      await this.#change("TASK.RETRY", steps, options);
    }
    this.#lastEvent = 0;
    this.#shownQuestion = undefined;
  }

  async #correct(input: Payload, steps: Fields, options: CallOptions): Promise<void> {
    const { input: oldInput } = await this.#get({ limit: 0, details: true }, options);
    const task = { address: this.#address, name: this.#task, seal: this.#seal, oldInput };
    await sendCorrection(this.client, task, { input, steps }, options);
  }

  /**
   * Resume a paused task, and tell the worker what the call in the `pause` of its status does.
   *
   * `generation` is that of the status which showed the pause. Throws TaskChanged if the task has
   * continued or paused again since.
   */
  async decide(
    decision: Decision,
    { generation, ...options }: CallOptions & { generation: number },
  ): Promise<void> {
    await this.#get(LOOK, options); // finds the current address
    await this.#openWithKey(options); // the mailbox of an agent is private
    await this.#command(
      "TASK.DECIDE",
      this.#ownerAddress(),
      { decision, if_generation: generation },
      { ...options, msgId: this.client.nextId() },
    );
  }

  /** The current address, with the owner token if the program has given it. */
  #ownerAddress(): string {
    return publicAddress(this.#givenAddress) === this.#address ? this.#givenAddress : this.#address;
  }

  /** Let all worker versions try a paused task again. Returns false if it was not paused. */
  async resume(options: CallOptions = {}): Promise<boolean> {
    await this.#get(LOOK, options); // finds the current address
    return Boolean((await this.#change("TASK.RESUME", {}, options)).resumed);
  }

  /** Delete an ended task with its subtasks, steps, files, dead letter and copies in its session. */
  async delete(options: CallOptions = {}): Promise<void> {
    await this.#get(LOOK, options); // finds the current address
    await this.#command(
      "TASK.DELETE",
      this.#ownerAddress(),
      {},
      { ...options, msgId: this.client.nextId() },
    );
  }

  /**
   * A text with which a web page can read this task on the HTTP port, and with `mayAnswer` also answer its questions. Unlike the
   * id, it permits nothing else, and it expires: by default after an hour.
   */
  async token({
    ttlMs,
    mayAnswer,
    typed,
    ...options
  }: CallOptions & { ttlMs?: number; mayAnswer?: boolean; typed?: boolean } = {}): Promise<string> {
    if (this.#seal)
      throw invalidRequest("a sealed task has no token, because a page could not decrypt it");
    await this.#get(LOOK, options); // finds the current address
    return (
      await this.#change(
        "TASK.TOKEN",
        { ttl_ms: wholeMs(ttlMs), may_answer: mayAnswer, typed },
        options,
      )
    ).token;
  }

  #storedName(name: string): string {
    return storedName(this.#seal?.id ?? "", name);
  }

  #change(name: string, fields: Fields, options: CallOptions, msgId?: string): Promise<Fields> {
    return this.#command(name, this.#address, fields, {
      ...options,
      msgId: msgId || this.client.nextId(),
    });
  }

  /** A sealed answer names its question, so that the broker cannot use it for another one. */
  async #answerHead(question: unknown): Promise<Head | undefined> {
    if (this.#seal) {
      const asked = await this.client.sealer.openValue(question, "event", this.#seal);
      return newHead("answer", this.#seal.address, newId(), asked.head.id);
    }
    if (isSealedValue(question))
      throw noKey("the task is sealed: an answer needs the complete id that `submit` has returned");
    return undefined;
  }

  /** Cancel the task. Its worker stops within a second. Throws TaskEnded if the task has ended otherwise. */
  async cancel(reason?: string, options: CallOptions = {}): Promise<void> {
    await this.#get(LOOK, options); // finds the current address
    await this.#command(
      "TASK.CANCEL",
      this.#address,
      { reason: shortReason(reason ?? "") || undefined },
      options,
    );
  }

  /**
   * Make a delayed task due after `delayMs`, or `at` a time. Returns the new time in milliseconds since 1970. Throws TaskChanged if
   * the task is not delayed any more, and TaskEnded.
   */
  async move(options: DueOptions & CallOptions = {}): Promise<number> {
    return (await this.#command("TASK.MOVE", this.#address, dueFields(options), options)).due_ms;
  }

  #follow(endMs: number, get: () => Promise<Fields>): Promise<Fields> {
    return followRequest(this.client, `task ${this.id}`, endMs, get);
  }

  async #get(fields: Fields, options: CallOptions): Promise<Fields> {
    for (;;) {
      const reply = await this.#getAt(this.#address, fields, options);
      if (!reply.moved_to) return reply;
      this.#address = reply.moved_to;
    }
  }

  #getAt(address: string, fields: Fields, options: CallOptions): Promise<Fields> {
    // With the owner token, the reply has the text of an exception.
    const complete = publicAddress(this.#givenAddress) === address ? this.#givenAddress : address;
    return this.#command("TASK.GET", complete, fields, {
      waitMs: fields.max_wait_ms ?? 0,
      ...options,
    });
  }

  #command(
    name: string,
    address: string,
    fields: Fields,
    options: CommandOptions,
  ): Promise<Fields> {
    return this.request(() => this.client.command(name, [address, this.#task], fields, options));
  }

  async #openWithKey(options: CallOptions): Promise<void> {
    await this.request(() => this.client.openWithKey(this.#address, options));
  }

  /** Each request about the task passes here, so that a subtask can wait out an outage. @internal */
  protected request<T>(send: () => Promise<T>): Promise<T> {
    return send();
  }
}

/** The task in the reply to a message for `address`. The id of a sealed one says what its values must belong to. */
export function submitted(
  client: CommandClient,
  address: string,
  reply: Fields,
  sealFor?: string,
): Task {
  const id =
    typeof sealFor === "string"
      ? `${publicAddress(address)}/${reply.task}.${client.sealer.recipient(sealFor).id}.${reply.sealed_id}`
      : `${publicAddress(reply.mail_address || address)}/${reply.task}`;
  return new Task(client, id, undefined, address);
}

/** A signal as the broker gets it. */
export async function signalFields(
  client: CommandClient,
  { name, value = true }: { name: string; value: unknown },
  seal?: TaskSeal,
): Promise<Fields> {
  checkName(name, "signal");
  const fields = { name: storedName(seal?.id ?? "", name), value: jsonCopy(value, "value") };
  if (!seal) return fields;
  const head = newHead("signal", seal.address, newId(), seal.id);
  return {
    ...fields,
    value: await client.sealer.sealValue(seal.agent, head, encodeJson(fields, "value")),
  };
}

/** What the broker knows of a sealed question. */
function unsealedFields({ id, deadline_ms, approvers, refusal }: Fields): Fields {
  return { id, deadline_ms, approvers, refusal };
}

async function isAccepted(answer: Promise<unknown>): Promise<boolean> {
  try {
    await answer;
    return true;
  } catch (failure) {
    if (failure instanceof TaskChanged || failure instanceof TaskEnded) return false;
    throw failure;
  }
}

/** The parts of the id of a task or a task group. `keyId` and `sealedId` are empty if it is not sealed. */
export function splitId(
  id: string,
  form: string,
): { address: string; name: string; keyId: string; sealedId: string } {
  const end = id.lastIndexOf("/");
  const rest = id.slice(end + 1);
  const [, name = rest, keyId = "", sealedId = ""] = SEALED_ID.exec(rest) ?? [];
  if (end < 1 || !name || name.includes("."))
    throw invalidRequest(`${JSON.stringify(id)} is not the id of ${form}`);
  return { address: id.slice(0, end), name, keyId, sealedId };
}

/** How long the next request of a call may wait at the broker, and then for its reply. */
export function waitUntil(
  client: CommandClient,
  endMs: number,
): { waitMs: number; timeoutMs: number } {
  const leftMs = timeLeftMs(endMs);
  const waitMs = Math.min(WAIT_MS, leftMs);
  return { waitMs, timeoutMs: Math.min(client.timeoutMs, leftMs - waitMs + GRACE_MS) };
}

/** The reply of a request that waits for something. While no broker is available, repeats it until `endMs`. */
export async function followRequest(
  client: CommandClient,
  what: string,
  endMs: number,
  get: () => Promise<Fields>,
): Promise<Fields> {
  for (const backoff = new Backoff(); ;) {
    try {
      return await get();
    } catch (failure) {
      const isFinal =
        !(failure instanceof UnavailableError) ||
        failure instanceof Closed ||
        performance.now() >= endMs;
      if (isFinal) throw failure;
      client.logger.warn(`cannot read ${hideTaskIds(what)}: ${failure}; retrying`);
    }
    await new Event().wait(Math.min(backoff.next(), timeLeftMs(endMs)));
  }
}

function newPart(
  kind: Part["kind"],
  value: unknown,
  { omitted = 0, cursor = "", ...label }: Fields,
): Part {
  return {
    kind,
    value,
    omitted,
    cursor,
    ...labelIn(label),
    text:
      typeof value === "string" && !label.type && (kind === "part" || kind === "summary")
        ? value
        : "",
  };
}

function completedIn({ status, hasFiles, isDeliberate }: DecodedStatus): Completed | undefined {
  if (status.state === "completed") return { ...status, hasFiles };
  if (status.hasEnded) throw taskFailure(status.reason, { state: status.state, isDeliberate });
  return undefined;
}

/** One row in the reply to TASK.STEPS. */
function storedStep(item: Fields): StoredStep {
  const { number, kind, name, attempt = 0, error = "", value = null } = item;
  const times = {
    timeMs: item.time_ms ?? 0,
    durationMs: item.duration_ms ?? 0,
    dueMs: item.due_ms ?? 0,
  };
  // A worker without an mq9 client can store a value of any form.
  const hasOwnForm =
    kindOf(value) === "Object" && Object.keys(value).every((key) => VALUE_FIELDS.includes(key));
  const isReadable = hasOwnForm && (!value.bytes || BASE64.test(value.result));
  return {
    number,
    kind,
    name,
    attempt,
    error,
    ...times,
    ...usageIn(item),
    ...(kind === "answer" && value?.[RECORD_KEY] && { answered: answeredFrom(value[RECORD_KEY]) }),
    result: isReadable ? resultIn(value) : value,
  };
}

function isAsking(state: TaskState): boolean {
  return state === "input-required" || state === "auth-required";
}

function hasEnded(state: TaskState): boolean {
  return ["completed", "failed", "rejected", "canceled"].includes(state);
}

/** The state of a task in a reply. */
export function taskStatus(id: string, fields: Fields): TaskStatus {
  return {
    id,
    state: fields.state,
    hasEnded: hasEnded(fields.state),
    generation: fields.generation,
    attempt: fields.attempt,
    createdMs: fields.created_ms,
    updatedMs: fields.updated_ms,
    deadlineMs: fields.deadline_ms ?? 0,
    dueMs: fields.due_ms ?? 0,
    reason: fields.reason ?? "",
    session: fields.session ?? "",
    waiting: fields.waiting?.text ?? "",
    waitingCode: fields.waiting?.code ?? "",
    failedAttempts: fields.failed_attempts ?? 0,
    msgId: fields.msg_id ?? "",
    tags: fields.tags ?? [],
    running: fields.running ?? [],
    inputPreview: fields.input_preview ?? "",
    unreadSignals: (fields.unread_signals ?? []).map(
      ({ number, name, time_ms: timeMs }: Fields) => ({ number, name, timeMs }),
    ),
    answers: (fields.answers ?? []).map((record: Fields) => answeredFrom(record)),
    warnings: fields.warnings ?? 0,
    pause: pauseIn(fields.waiting),
    result: fields.result ?? null,
    ...usageIn(fields),
    ...(fields.routing ? { routing: routingFrom(fields.routing) } : {}),
    ...(fields.result_object ? { resultObject: true } : {}),
  };
}
