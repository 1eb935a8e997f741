/**
 * What a function can do while it processes a message: save its state, report progress, emit output, ask, and pass work on.
 *
 * **Questions free the worker.** `ask` stores the question and ends the run. When the answer arrives, any worker of the group,
 * also one in another language, runs the function again from the beginning, with the same input and the last snapshot, and `ask`
 * returns the answer. For this purpose, `ask` stores a *record* as the snapshot of the task: the first message, the questions
 * with their answers, and the snapshot of the function. A snapshot that is too large for a request becomes an object of the task.
 *
 * **A sealed task** has a sealed first message. Its events, parts and result are sealed for the caller, its snapshot for this agent.
 */

import { Parcel } from "./attachments.js";
import type { AckOptions, CommandClient, CommandOptions } from "./commands.js";
import { type FileSource, isLocalFile, loadContent, resultContent, resultValue } from "./content.js";
import {
  DeliveryLost,
  invalidRequest,
  isError,
  Mq9Error,
  notSealed,
  RequestError,
  TaskEnded,
  TaskFailed,
  UnavailableError,
} from "./errors.js";
import { type Lease, nowS } from "./leases.js";
import { PartSender } from "./live-output.js";
import { type Address, Capability, type Message, type Payload } from "./message.js";
import { type Reference, referenceFields, referenceIn } from "./objects.js";
import { type AskOptions, askFields, fits } from "./questions.js";
import { describe, shortReason } from "./reason.js";
import { Backoff, Closed, Event } from "./retry.js";
import { checkSealOptions, type Head, isSealedValue, newHead, newId, type TaskSeal } from "./sealing.js";
import { Subtasks } from "./subtasks.js";
import { GENERATION_MAX, type Task, WAIT_MS } from "./task.js";
import { encodeJson, isEqual, jsonCopy } from "./values.js";
import {
  base64,
  checkMailbox,
  encodeMessage,
  FILES,
  type Fields,
  fromBase64,
  header,
  messageFrom,
  messageItem,
  OBJECT,
  type SendItem,
  type SendOptions,
  sendHeaders,
  sendItem,
} from "./wire.js";

const RECORD = "$mq9"; // the key that distinguishes a record from the snapshot of a function
const BASE64 = "base64"; // marks an answer that is bytes in a record
const DEFAULT = "default"; // marks an answer that the broker has given at the deadline
const VALUES = ["event", "result", "snapshot"]; // the fields of a TASK.UPDATE that a sealed task encrypts
const REFERENCE_BYTES = 1024; // a smaller snapshot gains nothing as an object
const ROOM_WAIT_MS = 3_600_000; // how long a finished function waits for a broker that cannot store its result

/** A question, its answer if there is one, and the mark of this answer. */
type Question = [question: unknown, answer?: unknown, mark?: typeof BASE64 | typeof DEFAULT];

/** Messages for the next request. Those that need a seal or an address are promises. */
type Sends = (SendItem | Promise<SendItem>)[];

/** Ends the run of a function that has asked a question. */
class Suspended extends Error {
  override name = "Suspended";
}

/**
 * One run of a function for a message. If the message belongs to no task, no caller can see `progress` and `emit` or answer `ask`,
 * and `save` has no effect.
 */
export class RunningTask {
  /** The id of the task, or "". */
  readonly id: string;
  /** The first message of the task. */
  message: Message;
  /** What an earlier run has saved. */
  // biome-ignore lint/suspicious/noExplicitAny: the program knows what it has saved
  snapshot: any;
  /** @internal */
  isSuspended = false;
  /** @internal */
  isLoaded = false;
  /** Why the program must stop its work. @internal */
  stoppedBy?: Mq9Error;
  /** When the time limit of the attempt ends, by `nowS`. @internal */
  limitEndS = Number.POSITIVE_INFINITY;
  readonly #current: Message; // the message that the broker has delivered: the first one, or an answer
  readonly #answered = new Set<number>(); // the questions that this run has asked again
  readonly #calls = new Set<Promise<unknown>>(); // that still run
  #stopping?: AbortController; // from its first use on, because a signal is expensive
  #asking?: Promise<void>;
  #questions: Question[] = [];
  #sends: Sends = [];
  #seal?: TaskSeal;
  #output?: PartSender;
  #subtasks?: Subtasks;
  #hasLateSends = false;
  #hasEnded = false;

  /** `lease` returns the lease of the message, or undefined if it has ended. @internal */
  constructor(
    private readonly client: CommandClient,
    message: Message,
    private readonly lease: () => Lease | undefined,
    private readonly freeWorker: () => void,
  ) {
    this.id = message.task;
    this.message = this.#current = message;
  }

  // --- For the function -----------------------------------------------------------------------------------------

  /**
   * Aborted when the function must stop: the task was canceled, the attempt has reached its time limit, another worker has the
   * message, or the program ends. Pass it to everything that the function waits for.
   */
  get signal(): AbortSignal {
    this.#stopping ??= new AbortController();
    return this.#stopping.signal;
  }

  /** Store the state of the work, which JSON can represent. After a crash, the next run gets it as `task.snapshot`. */
  save(snapshot: unknown): Promise<void> {
    return this.#call("save", async () => {
      const stored = jsonCopy(snapshot, "snapshot");
      this.snapshot = snapshot;
      if (this.id) await this.#update({ snapshot: this.#questions.length ? this.#record() : stored, sends: this.#takeSends() });
    });
  }

  /** Tell everyone who watches the task how far it is. `value` is anything that JSON can represent. */
  progress(value: unknown): Promise<void> {
    return this.#call("progress", async () => {
      if (this.id) await this.#update({ event: value ?? null }); // JSON omits undefined
    });
  }

  /**
   * Add a part to the live output that `Task.stream` returns, for example some words of a model.
   *
   * This never waits. `value` is anything that JSON can represent, up to 64 KiB. The broker does not store parts on its disk, so
   * the result must be complete without them. After the function has ended or must stop, this has no effect.
   */
  emit(value: unknown): void {
    // No error: the listener of a stream often calls this, and an error in a listener ends the process.
    if (this.#hasEnded || this.stoppedBy) return;
    const json = encodeJson(value, "part");
    if (!this.id) return;
    this.#output ??= new PartSender(this.client, this.#name, this.lease, this.#seal);
    this.#output.add(json);
  }

  /**
   * Ask the caller, and return the answer.
   *
   * The run ends here, with an error that the function must not catch. When the answer has arrived, the function starts again,
   * and this call returns the answer. To continue and not repeat its work, the function calls `save` before it asks. The question
   * must be the same in each run.
   */
  // biome-ignore lint/suspicious/noExplicitAny: the program knows what it has asked for
  ask(question: unknown, options: AskOptions = {}): Promise<any> {
    return this.#call("ask", async () => {
      if (!this.id) throw new TaskFailed("nobody can answer, because the message was not sent with `submit`");
      const copy = jsonCopy(question, "question"); // as the next run finds it
      const ask = askFields(options, Boolean(this.#seal));
      for (const [index, [asked, stored, mark]] of this.#questions.entries()) {
        if (stored === undefined || !isEqual(asked, copy) || this.#answered.has(index)) continue;
        this.#answered.add(index);
        const answer = mark === BASE64 ? fromBase64(String(stored)) : stored;
        if (mark === DEFAULT || fits(answer, options)) return answer;
      }
      // If the function asks several questions at the same time, each run asks one of them.
      this.#asking ??= this.#suspend(copy, ask);
      await this.#asking;
      throw new Suspended("the function runs again when the answer arrives");
    });
  }

  async #suspend(question: unknown, ask?: Fields): Promise<void> {
    if (this.#output) await this.flushOutput();
    await this.#update({
      state: "input-required",
      event: question,
      ask,
      snapshot: this.#record([question]),
      sends: this.#takeSends(),
    });
    this.isSuspended = true;
  }

  /**
   * Send a message together with the result, or with the next `save`. The broker stores both or nothing. So the message arrives
   * exactly once, even if this program crashes.
   */
  send(mailAddress: Address, payload: Payload, options: SendOptions = {}): void {
    this.#checkRunning("send");
    checkSealOptions(options, "sealFor");
    const { names, sealer } = this.client;
    const { sealFor, session = "", msgId } = options;
    const [raw, headers] = encodeMessage(payload, sendHeaders(options));
    const isSealed = sealFor !== undefined && sealFor !== null;
    if (isSealed && mailAddress instanceof Capability) throw invalidRequest("`sealFor` and `Capability` exclude each other");
    const build = (data: Uint8Array) => {
      const address = names.known(String(mailAddress));
      if (session) headers["mq9-session"] = names.known(String(session));
      if (!isSealed) return sendItem(address, [data, headers]);
      return sealer
        .sealMessage(sealFor, newHead("message", address, newId(msgId)), [data, headers])
        .then((sealed) => sendItem(address, sealed));
    };
    let item = build(raw); // mistakes of the program throw at once
    const unknown = [mailAddress, session].map(String).filter((text) => names.isUnknown(text));
    if (unknown.length) {
      const lookups = unknown.map((text) => this.#repeat(() => names.lookUp(text, {})));
      item = Promise.all([new Uint8Array(raw), item, ...lookups]).then(([copy]) => build(copy));
    }
    this.#sends.push(item);
    if (!(item instanceof Promise)) return;
    item.catch(() => {}); // the request that contains the message reports the error
    this.#hasLateSends = true;
  }

  /**
   * Start a subtask. The end of this task cancels it.
   *
   * In a later run, the same call returns the same subtask. If the payload can differ between runs, name the call with `msgId`.
   */
  submit(mailAddress: Address, payload: Payload, options: SendOptions = {}): Promise<Task> {
    return this.#call("submit", () => {
      this.#subtasks ??= new Subtasks(this.client, {
        id: this.id,
        submit: (fields, call) => this.#command("TASK.SUBMIT", fields, call),
        repeat: (request) => this.#repeat(request),
        freeWorker: this.freeWorker,
      });
      return this.#subtasks.submit(checkMailbox(mailAddress, "task.submit"), payload, options);
    });
  }

  /** Start a subtask as `submit` does, and wait for its result. Throws TaskFailed if it has none. */
  // biome-ignore lint/suspicious/noExplicitAny: the programs define it
  call(mailAddress: Address, payload: Payload, options: SendOptions = {}): Promise<any> {
    const result = this.submit(mailAddress, payload, options).then((task) =>
      this.#subtasks?.result(task, String(mailAddress), options.signal),
    );
    result.catch(() => {}); // the function can end without it
    return result;
  }

  /** Run a call of the function. If the function does not wait for it, its error must not end the process. */
  #call<T>(name: string, call: () => Promise<T>): Promise<T> {
    const running = (async () => {
      this.#checkRunning(name);
      return call();
    })();
    this.#calls.add(running);
    running.catch(() => {}).finally(() => this.#calls.delete(running));
    return running;
  }

  #checkRunning(name: string): void {
    if (!this.#hasEnded) return;
    const advice = "the function must wait for everything that it starts";
    throw invalidRequest(`\`${name}\` was called after the function had ended; ${advice}`);
  }

  // --- For the worker -------------------------------------------------------------------------------------------

  /** The function has ended. Waits for its calls, because the broker accepts nothing after the result. @internal */
  async end(): Promise<void> {
    this.#hasEnded = true;
    this.#subtasks?.end(invalidRequest("the function has ended before its subtask"));
    if (this.#calls.size) await Promise.allSettled(this.#calls);
  }

  /**
   * Send the rest of the live output. After the end of the attempt, the broker would reject it. With a time limit, half of the
   * remaining time is reserved for the result. @internal
   */
  async flushOutput(): Promise<void> {
    if (this.#output) await this.#output.flush(((this.limitEndS - nowS()) * 1000) / 2);
  }

  /** The attempt has ended: send no more parts. @internal */
  closeOutput(): void {
    this.#output?.close();
  }

  /** Whether the function has acknowledged its message itself. @internal */
  get isAcknowledged(): boolean {
    return !this.lease() && !this.stoppedBy;
  }

  /** @internal */
  stop(reason: Mq9Error): void {
    this.stoppedBy = reason;
    this.#subtasks?.end(reason);
    this.closeOutput();
    this.#stopping ??= new AbortController();
    this.#stopping.abort(reason);
  }

  /** Get what an earlier run has saved. Throws NOT_SEALED if the message and the snapshot do not belong together. @internal */
  async load(): Promise<void> {
    const { sealedHead: head, sender, attempt } = this.#current;
    if (this.id && attempt !== 1) this.snapshot = await this.#storedSnapshot();
    if (head) this.#seal = { address: head.to, id: await this.#openSnapshot(head), agent: sender };
    else if (isSealedValue(this.snapshot)) throw notSealed("a message of a sealed task is plain");
    this.isLoaded = true;
    const record = this.snapshot?.[RECORD];
    if (!record) return;
    this.message = messageFrom(record.message);
    this.client.objects.attach(this.message);
    this.message.sender = sender;
    this.message.sealedId = this.#seal?.id ?? "";
    this.snapshot = record.snapshot;
    this.#questions = record.questions;
    const latest = this.#questions.at(-1);
    if (latest?.length === 1) {
      const answer = await this.#current.loadValue({ signal: this.signal });
      if (answer instanceof Uint8Array) latest.push(base64(answer), BASE64);
      else if (!head && header(this.#current.headers, "mq9-default")) latest.push(answer, DEFAULT);
      else latest.push(answer);
    }
  }

  async #storedSnapshot(): Promise<unknown> {
    const reply = await this.#command("TASK.GET", { limit: 0, objects: true });
    if (!reply.snapshot_object) return reply.snapshot;
    const content = this.client.objects.content(referenceIn(reply.snapshot));
    return resultValue(await this.#repeat(() => loadContent(content, "save less", { signal: this.signal })), "json");
  }

  /** Returns the id of the first message. This message needs its own snapshot or none; an answer needs its question. */
  async #openSnapshot(head: Head): Promise<string> {
    const { sealer } = this.client;
    const isAnswer = head.kind === "answer";
    if (!isAnswer && (this.snapshot ?? null) === null) return head.id;
    const expected = { address: head.to, id: isAnswer ? "" : head.id, agent: sealer.ownName };
    const { value, head: saved } = await sealer.openValue(this.snapshot, "snapshot", expected);
    this.snapshot = value;
    const record = this.snapshot?.[RECORD];
    const isWaiting = record?.questions?.at(-1)?.length === 1;
    if (saved.caller !== this.#current.sender || Boolean(record) !== isAnswer || (isWaiting && head.re !== saved.id)) {
      throw notSealed("the message and the snapshot do not belong together");
    }
    return saved.re ?? "";
  }

  /**
   * Report the result. Returns false if the message still needs an ordinary acknowledgement.
   *
   * The work is done, so this waits while the broker has no room. If the broker can never accept the result, another run would
   * not help: throws TaskFailed. @internal
   */
  async complete(result: unknown): Promise<boolean> {
    const sends = this.#takeSends();
    try {
      if (this.id) await this.#storeResult(result ?? null, sends);
      else if (sends) await this.#acknowledge({ outcome: "done", sends: await Promise.all(sends) });
    } catch (failure) {
      if (failure instanceof Closed || failure instanceof DeliveryLost || failure instanceof TaskEnded) throw failure;
      const text = failure instanceof Mq9Error ? failure.text : describe(failure);
      const hint =
        sends && isError(failure, "PAYLOAD_TOO_LARGE")
          ? "; the setting max_payload of the broker is the limit for `task.send`"
          : "";
      throw new TaskFailed(`the function has ended, but its result cannot be stored: ${text}${hint}`);
    }
    return Boolean(this.id || sends);
  }

  /** The result is in the request if it fits, so that also older clients can read it. */
  async #storeResult(value: unknown, sends?: Sends): Promise<void> {
    if (isLocalFile(value)) return this.#storeObject(value.source, "bytes", sends);
    const parcel = new Parcel(value, "result");
    const stored = parcel.hasFiles ? await parcel.store(Boolean(this.#seal), (source) => this.#upload(source)) : undefined;
    const result = (stored ?? parcel).value;
    const content = this.#seal && resultContent(result); // sealing a very large value for nothing would block the program
    if (content && content[0].length > this.client.objects.payloadMax())
      return this.#storeObject(...content, sends, stored?.headers);
    try {
      await this.#update({ state: "completed", result, sends }, stored?.headers);
    } catch (failure) {
      if (!isError(failure, "PAYLOAD_TOO_LARGE")) throw failure;
      await this.#storeObject(...resultContent(result), sends, stored?.headers);
    }
  }

  async #storeObject(source: FileSource, type: string, sends?: Sends, files?: Record<string, string>): Promise<void> {
    const [result, headers] = referenceFields({ ...(await this.#upload(source)), type });
    await this.#update({ state: "completed", result, sends }, { ...headers, ...files });
  }

  async #upload(source: FileSource, isSealed = Boolean(this.#seal)): Promise<Reference> {
    const address = await this.#repeat(async (lease) => lease.mailAddress);
    return this.client.objects.store(address, source, { isSealed, signal: this.signal }, (put) => this.#repeat(put));
  }

  /** Report that another attempt would fail too. @internal */
  async fail({ state, reason }: TaskFailed, traceback?: string): Promise<void> {
    const known = ["failed", "rejected", "canceled"].includes(state) ? state : "failed";
    const end = (fields: Fields) =>
      this.id ? this.#update({ state: known, ...fields }) : this.#acknowledge({ outcome: "dead", reason: fields.reason });
    const text = shortReason(reason);
    try {
      await end(this.#seal ? { reason: "TaskFailed", result: text } : { reason: text, traceback }); // only the caller can open a result
    } catch (failure) {
      if (!(failure instanceof Mq9Error && failure.code === "POLICY_VIOLATION")) throw failure;
      await end({ reason: shortReason(failure.text) });
    }
  }

  /** Wait until somebody cancels the task, or its deadline passes. @internal */
  async waitForEnd(signal: AbortSignal): Promise<void> {
    const fields = { after: GENERATION_MAX, limit: 0, max_wait_ms: WAIT_MS, objects: true };
    try {
      while (this.id) await this.#command("TASK.GET", fields, { waitMs: WAIT_MS, signal });
    } catch {
      // The run or the task has ended; `stoppedBy` says which.
    }
  }

  // --- Requests -------------------------------------------------------------------------------------------------

  /** The id of the task without its address. */
  get #name(): string {
    return this.id.slice(this.id.lastIndexOf("/") + 1);
  }

  /** The state of the run as the broker stores it, with a new question if there is one. */
  #record(...latest: Question[]): object {
    const questions = [...this.#questions, ...latest];
    return { [RECORD]: { message: messageItem(this.message), questions, snapshot: jsonCopy(this.snapshot, "snapshot") } };
  }

  #takeSends(): Sends | undefined {
    const sends = this.#sends;
    this.#sends = [];
    return sends.length ? sends : undefined;
  }

  /** `headers` are those of a result by reference or with files. */
  async #update(fields: Fields, headers?: Record<string, string>): Promise<void> {
    const needsSeal = this.#seal || this.#hasLateSends;
    const body = needsSeal ? await this.client.sealer.inOrder(this.#sealed(fields, headers)) : fields;
    try {
      await this.#command("TASK.UPDATE", body, { msgId: this.client.nextId(), headers });
    } catch (failure) {
      if (!isError(failure, "PAYLOAD_TOO_LARGE")) throw failure;
      const json = new TextEncoder().encode(encodeJson(body.snapshot ?? null, "snapshot"));
      if (json.length <= REFERENCE_BYTES) throw failure;
      const reference = await this.#upload(json, false); // its value is sealed already
      const [snapshot, headers] = referenceFields({ ...reference, type: "json" });
      await this.#command("TASK.UPDATE", { ...body, snapshot }, { msgId: this.client.nextId(), headers }).catch((refusal) => {
        throw isError(refusal, "INVALID_REQUEST") ? failure : refusal; // an older broker accepts an object only for a result
      });
    }
  }

  /** The fields for the broker. All values have the same id: so an answer that names its question also names the record. */
  async #sealed(fields: Fields, headers: Record<string, string> = {}): Promise<Fields> {
    const { sealer } = this.client;
    const updateId = newId();
    const values = VALUES.filter((name) => fields[name] !== undefined).map(async (name) => {
      if (!this.#seal) return [name, jsonCopy(fields[name], name)];
      const { address, id, agent } = this.#seal;
      const head = newHead(name === "result" && fields.state !== "completed" ? "reason" : name, address, updateId, id);
      if (name === "snapshot") head.caller = agent;
      if (name === "result" && headers[OBJECT]) head.object = true;
      if (name === "result" && headers[FILES]) head.files = true;
      return [name, await sealer.sealValue(name === "snapshot" ? sealer.ownName : agent, head, encodeJson(fields[name], name))];
    });
    const sealed = Object.fromEntries(await Promise.all(values));
    return { ...fields, ...sealed, sends: fields.sends && (await Promise.all(fields.sends)) };
  }

  async #acknowledge(options: AckOptions): Promise<void> {
    const { msgId } = this.#current;
    await this.#repeat((lease) =>
      this.client.ack(lease.mailAddress, lease.groupName, msgId, { ...options, fence: lease.fence }),
    );
  }

  /** Send a command about the task, with the fencing token of its current message. */
  #command(name: string, fields: Fields, options: CommandOptions = {}): Promise<Fields> {
    return this.#repeat((lease) => {
      const ackWaitMs = name === "TASK.UPDATE" ? lease.lengthMs : undefined;
      const body = { fence: lease.fence, ack_wait_ms: ackWaitMs, ...fields };
      return this.client.command(name, [lease.mailAddress, this.#name], body, options);
    });
  }

  /**
   * Send a request, and repeat it until the broker has replied or the lease has ended.
   *
   * After the end of the function, this also waits for a broker whose disk or mailbox is full, for up to ROOM_WAIT_MS.
   */
  async #repeat<T>(request: (lease: Lease) => Promise<T>): Promise<T> {
    const endMs = performance.now() + ROOM_WAIT_MS;
    for (const backoff = new Backoff(); ; ) {
      const lease = this.lease();
      if (!lease || this.stoppedBy)
        throw this.stoppedBy ?? new DeliveryLost("DELIVERY_LOST", "the lease of this message has ended");
      try {
        return await request(lease);
      } catch (failure) {
        if (failure instanceof DeliveryLost || failure instanceof TaskEnded) this.stop(failure);
        if (!(failure instanceof Mq9Error) || failure instanceof RequestError || failure instanceof Closed) throw failure;
        if (!(failure instanceof UnavailableError)) {
          if (!this.#hasEnded || performance.now() >= endMs) throw failure;
          this.client.logger.warn(`cannot store the result for message ${this.#current.msgId}: ${failure}; retrying`);
        }
      }
      await new Event().wait(backoff.next());
    }
  }
}
