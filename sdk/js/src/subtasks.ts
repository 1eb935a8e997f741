/**
 * Submits the children of one run, and waits for them.
 *
 * The broker knows a child by its address and a *key*, so a later run finds it again:
 *
 *     the call has    the key is
 *     `name`          the name, and a number that a row reserves for this call before the child starts
 *     `msgId`         this text
 *     neither         a hash of the payload, with a count of equal calls
 *
 * The description of a Capability stands for the address. NO_AGENT is stored like a failure, so a replay takes the same branch.
 */

import { Parcel } from "./attachments.js";
import { invalidRequest, isError, TaskFailed } from "./errors.js";
import { type Call, checkName, hash, inputJson, newRow } from "./history.js";
import { KEY_BYTES_MAX } from "./limits.js";
import { type Address, Capability, type Payload, publicAddress } from "./message.js";
import { candidateFields, capabilityHeaders, recipientName, selectionOf } from "./routing.js";
import type { Run } from "./run.js";
import { newHead, newId } from "./sealing.js";
import { type Child, Subtask } from "./subtask.js";
import { submitted, type Task } from "./task.js";
import { TYPE } from "./values.js";
import { pause } from "./waits.js";
import { type Encoded, encodeMessage, errorIn, type SendOptions, sendHeaders, sendItem } from "./wire.js";

const FIRST_CHECK_MS = 50; // most parents have ended before they would ask whether their children are blocked
const CHECK_MS_MAX = 1000;

/** The options of `RunningTask.submit` and `call`. */
export interface SubtaskOptions extends SendOptions {
  /** With a name, a later run finds the subtask although the payload has changed, and the parent waits without a worker. */
  name?: string;
}

/** The worker of a parent. */
export interface Place {
  /** Provides another worker, for example for a subtask in the same mailbox. */
  giveUp(): void;
  /** Whether the parent keeps its place while its subtasks are blocked. */
  isLimited: boolean;
}

/** One call of `submit`. */
interface Submission {
  message: Encoded;
  /** What names the payload in the key of the child, and in the row of its result. */
  digest: string;
  rowDigest: string;
  /** The call for the result of a child with a name. Its key is the number of the child. */
  named?: Call;
  options: SubtaskOptions;
}

export class Subtasks {
  readonly #keys = new Set<string>(); // with their addresses
  readonly #waits = new Set<AbortController>(); // one for each call: Node.js warns if a signal has more than ten listeners
  #lastNumber: number;
  #isWatching = false;
  #endedBy?: Error;

  constructor(
    private readonly run: Run,
    private readonly place: Place,
  ) {
    this.#lastNumber = run.history.rows.reduce((last, row) => (row.kind === "subtask" ? Math.max(last, row.ref) : last), 0);
  }

  /** Start a child, or find it. */
  async submit(to: Address | Capability, payload: Payload, options: SubtaskOptions): Promise<Task> {
    const { run } = this;
    const { name, msgId, sealFor } = options;
    if (!run.link.current.task) throw new TaskFailed("there can be no subtask, because the message was not sent with `submit`");
    if (name !== undefined) checkName(name, "submit");
    capabilityHeaders(to, options); // wrong options must not cost a row
    if (name && msgId) throw invalidRequest("a subtask has either a `name` or a `msgId`");
    if (sealFor && !msgId && !name) {
      throw invalidRequest(
        "a subtask with `sealFor` needs a `name` or a `msgId`: a hash would tell the broker about its content",
      );
    }
    const parcel = new Parcel(payload instanceof Blob ? await payload.arrayBuffer() : payload, "payload");
    const input = sealFor ? null : payload; // a hash would let the broker guess a sealed payload
    const named = name && !run.step ? await this.#reserve(name, to, input) : undefined;
    await run.waits.enter();
    return run.waits.work(() => this.#submit(to, parcel, options, named));
  }

  async #reserve(name: string, to: Address | Capability, payload: Payload): Promise<Call> {
    const { run } = this;
    run.becomeDurable();
    const recipient = inputJson(recipientName(to) + selectionOf(to));
    const call = run.history.callWithPlace("subtask", name, `${recipient},${inputJson(payload, "payload")}`);
    let row = await run.find("subtask", call);
    if (row) {
      await run.value(row); // checks the seal
    } else {
      await run.beginNewWork();
      row = newRow("subtask", call, { ref: ++this.#lastNumber });
      await run.record(row);
    }
    return { name: call.name, key: String(row.ref), place: 0 };
  }

  async #submit(to: Address | Capability, parcel: Parcel, options: SubtaskOptions, named?: Call): Promise<Task> {
    const { link, isCollecting } = this.run;
    const { client } = link;
    const isRouted = to instanceof Capability;
    const stored = await client.storeFiles(isRouted ? link.address : to, parcel, options, link);
    const [raw, headers] = encodeMessage(stored.value, { ...sendHeaders({ ...options, msgId: undefined }), ...stored.headers });
    Object.assign(headers, capabilityHeaders(to, options));
    const content = stored.identity ?? raw;
    const digests = { digest: hash(content).slice(0, 32), rowDigest: hash(`${headers[TYPE] ?? ""}\n`, content).slice(0, 32) };
    const start = (target: string | Capability) =>
      client.withSession(headers, options, () =>
        this.#findOrStart(target, { message: [raw, { ...headers }], ...digests, named, options }),
      );
    if (isRouted) return start(to);
    const text = String(to);
    // No request would tell a collecting run that the text is a name.
    if (isCollecting && client.names.isUnknown(text)) await link.repeat(() => client.names.lookUp(text, {}));
    return client.names.use(text, options, start);
  }

  async #findOrStart(to: string | Capability, submission: Submission): Promise<Task> {
    const { run } = this;
    const { digest, rowDigest, named, options } = submission;
    const { msgId, name } = options;
    const address = to instanceof Capability ? recipientName(to) : to;
    const selection = selectionOf(to);
    const used = run.step?.subtasks ?? this.#keys;
    const key = named ? `${named.name}.${named.key}` : msgId || this.#nextKey(address, (name ?? digest) + selection, used);
    const call =
      named ?? (run.step ? undefined : run.history.call("result", recipientName(to), (msgId || rowDigest) + selection));
    used.add(`${address} ${key}`);
    try {
      const child =
        (call && (await this.#stored(call))) ??
        (await this.#start(to, key, submission).catch((failure) => this.#recordRefusal(failure, call)));
      if (!child.id) {
        const refusal = errorIn({ ...child.outcome, code: "NO_AGENT", error: child.outcome?.reason });
        run.link.makeFinal(refusal);
        throw refusal;
      }
      return new Subtask(run, { ...child, call });
    } catch (failure) {
      used.delete(`${address} ${key}`); // the same call must have the same key
      throw failure;
    }
  }

  /** Throws all errors but NO_AGENT outside a step. */
  async #recordRefusal(failure: unknown, call?: Call): Promise<Child> {
    if (!call || !isError(failure, "NO_AGENT")) throw failure;
    const outcome = { id: "", state: "failed", reason: failure.text, ...candidateFields(failure.candidates) };
    await this.run.record(newRow("result", call, { value: outcome, error: failure.code }));
    return { id: "", outcome };
  }

  /** A step that is skipped must not change the counts of other calls. Neither must a snapshot. */
  #nextKey(address: string, given: string, used: Set<string>): string {
    const { step, history } = this.run;
    let stem = given;
    if (step) stem = `${step.key}.${given}`;
    else if (history.floor) stem = `${given}.${history.floor}`;
    let number = 1;
    while (used.has(`${address} ${stem}.${number}`)) number += 1;
    return `${stem}.${number}`;
  }

  /** The child, if an earlier run has seen its end. After a retry, one without a result runs again. */
  async #stored(call: Call): Promise<Child | undefined> {
    const { history, store } = this.run;
    for (let row = history.takeEqual("result", call); row; row = history.takeEqual("result", call)) {
      if (row.error && row.number <= store.retriedAt) continue;
      const outcome = await this.run.value(row);
      return { id: outcome.id, outcome };
    }
    return undefined;
  }

  /** After a retry from a step, a child is new unless the task has kept the row of its submission. */
  #roundOf(key: string): number {
    const { history, store } = this.run;
    if (!store.round) return 0;
    return history.rows.find((row) => row.kind === "subtask" && key === `${row.name}.${row.ref}`)?.round ?? store.round;
  }

  async #start(to: string | Capability, given: string, { message, options }: Submission): Promise<Child> {
    const { link, isCollecting } = this.run;
    const { client } = link;
    const { msgId, sealFor, timeoutMs, signal } = options;
    const address = to instanceof Capability ? "" : to;
    // The function may need nothing but the object.
    if (isCollecting) return { id: `${publicAddress(address) || link.address}/unknown` };
    const round = this.#roundOf(given);
    let key = round ? `${given}.r${round}` : given;
    if (key !== msgId && new TextEncoder().encode(key).length > KEY_BYTES_MAX) key = hash(key);
    const isOwn = link.address === publicAddress(address);
    if (isOwn && !options.priority) message[1]["mq9-priority"] ??= "urgent"; // begun work ends before new work begins
    const head = newHead("message", address, newId(`${link.current.task}/${key}`));
    const sends = [sendItem(address, sealFor ? await client.sealer.sealMessage(sealFor, head, message) : message)];
    const reply = await link.command("TASK.SUBMIT", { key, sends }, { timeoutMs, signal });
    if (isOwn || reply.mail_address === link.address) this.place.giveUp();
    else if (!this.place.isLimited && !this.#isWatching) this.#giveUpPlaceWhenBlocked().catch(() => {}); // then the run ends too
    const { id } = submitted(client, address, { ...reply, sealed_id: head.id }, sealFor);
    return { id, node: reply.node, isKnown: reply.duplicate };
  }

  /** A run that cannot end while it waits must not stop its agent, for example while a child waits for a person. */
  #giveUpPlaceWhenBlocked(): Promise<void> {
    const { link, waits } = this.run;
    this.#isWatching = true;
    return this.#untilEnd(async (signal) => {
      for (let pauseMs = FIRST_CHECK_MS; ; pauseMs = Math.min(2 * pauseMs, CHECK_MS_MAX)) {
        await pause(pauseMs, signal);
        if (!waits.canEnd && (await link.readQueue()).blocked) break;
      }
      if (!signal.aborted) this.place.giveUp();
    });
  }

  /**
   * Wait for the result of a child with `read`. Its state must not become that of the parent: `rejected` would move the parent
   * to another agent.
   */
  async result(
    to: Address | Capability,
    read: (signal: AbortSignal) => Promise<unknown>,
    signal?: AbortSignal,
  ): Promise<unknown> {
    try {
      return await this.#untilEnd((ended) => read(signal ? AbortSignal.any([signal, ended]) : ended));
    } catch (failure) {
      if (!(failure instanceof TaskFailed)) throw failure;
      throw new TaskFailed(`subtask of ${recipientName(to)} is ${failure.state}: ${failure.reason}`);
    }
  }

  async #untilEnd<T>(call: (signal: AbortSignal) => Promise<T>): Promise<T> {
    if (this.#endedBy) throw this.#endedBy;
    const wait = new AbortController();
    this.#waits.add(wait);
    try {
      return await call(wait.signal);
    } finally {
      this.#waits.delete(wait);
    }
  }

  /** The run needs no more results. */
  end(reason: Error): void {
    this.#endedBy ??= reason;
    for (const wait of this.#waits) wait.abort(reason);
  }
}
