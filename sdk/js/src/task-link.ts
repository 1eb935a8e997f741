/**
 * The requests of one run about its task: each has the fencing token, and its values are sealed if the task is.
 *
 * While the broker is not available, all methods wait and retry. They give up only when the lease of the message has ended.
 */

import type { AckOptions, CommandClient, CommandOptions } from "./commands.js";
import { type FileSource, loadContent, resultValue } from "./content.js";
import {
  DeliveryLost,
  invalidRequest,
  isError,
  Mq9Error,
  noKey,
  RequestError,
  TaskEnded,
  UnavailableError,
} from "./errors.js";
import { ownSignal } from "./forms/signals.js";
import type { Lease } from "./leases.js";
import type { Message } from "./message.js";
import { missingKeyIn, PLAIN_TEXT } from "./missing-keys.js";
import { type Reference, referenceFields, referenceIn } from "./objects.js";
import { Backoff, Closed, Event } from "./retry.js";
import { newHead, newId, splitRoot, type TaskSeal } from "./sealing.js";
import type { Parent } from "./tracing/trace-context.js";
import { encodeJson, Json, storedJson } from "./values.js";
import { FILES, type Fields, OBJECT } from "./wire.js";

const VALUES = ["event", "result", "snapshot"]; // the fields of a TASK.UPDATE that a sealed task encrypts
const REFERENCE_BYTES = 1024; // a smaller snapshot gains nothing as an object
const SPACE_WAIT_MS = 3_600_000; // how long finished work waits for a broker that cannot store its result
const FINAL_CODES = ["INVALID_REQUEST", "INVALID_HEADER", "INVALID_ADDRESS", "PAYLOAD_TOO_LARGE"];

export class TaskLink {
  /** Whether the latest reply has reported a pause of the mailbox. */
  isDeliveryPaused = false;
  /** The input of the task. After a question, it differs from `current`. */
  first: Message;
  seal?: TaskSeal;
  /** `Head.root` of the first message. */
  root?: string;
  /** An error would undo or repeat work, so the task also waits for a recipient's key. */
  needsRecipients = false;
  /** The function of the program, whose source shows how it uses an answer. */
  work?: object;
  /** Whether the function has ended. */
  hasEnded = false;
  /** Why the program must stop its work. */
  stoppedBy?: Mq9Error;
  /** The error of `Run.endAttempt`, for example because the worker lacks a key. */
  endedBy?: Error;
  /** Whether `sends` of a request can contain promises. */
  hasLateSends = false;
  /** Whether the worker shuts down: see draining.ts. */
  isDraining?: boolean;
  /** When the worker began to drain, by `performance.now`. */
  drainStartMs = 0;
  /** Whether `checkReplay` runs the function, so there is no attempt. */
  isCheck = false;
  /** By error: the least pause before the next attempt. */
  retryDelaysMs?: Map<unknown, number>;
  /** The span of this run, or else that of the sender of its task. */
  traceParent?: Parent;
  /** The latest lease of the task, also after its end. */
  lastLease?: Lease;
  #finalErrors?: WeakSet<Error>;
  #deferralLimitsMs?: Map<unknown, number>;
  #stopping?: AbortController; // from its first use on, because a signal is expensive

  /** `current` is the message that the broker has delivered. `lease` returns undefined if its lease has ended. */
  constructor(
    readonly client: CommandClient,
    public current: Message,
    public lease: () => Lease | undefined,
    private readonly onStopped: (reason: Mq9Error) => void,
  ) {
    this.first = current;
  }

  /** The public address of the mailbox. */
  get address(): string {
    return this.current.task.slice(0, this.current.task.lastIndexOf("/"));
  }

  /** The id of the task without its address. */
  get name(): string {
    return this.current.task.slice(this.current.task.lastIndexOf("/") + 1);
  }

  /** See `RunningTask.signal`. */
  get signal(): AbortSignal {
    this.#stopping ??= new AbortController();
    return ownSignal(this.#stopping.signal);
  }

  abort(reason: Error): void {
    this.#stopping ??= new AbortController();
    this.#stopping.abort(reason);
  }

  /** The steps of a clean-up run after the end of the function, so they need another signal. */
  renewSignal(): void {
    if (!this.stoppedBy) this.#stopping = undefined;
  }

  stop(reason: Mq9Error): void {
    this.stoppedBy = reason;
    this.onStopped(reason);
    this.abort(reason);
  }

  checkRunning(call: string): void {
    if (!this.hasEnded) return;
    const advice = "the function must wait for everything that it starts";
    throw invalidRequest(`\`${call}\` was called after the function had ended; ${advice}`);
  }

  /** A call of the running task has failed: remember an error that no attempt can repair. Returns this error. */
  noted(failure: unknown): unknown {
    if (!(failure instanceof Mq9Error)) return failure;
    const isTreeFull = failure.code === "LIMIT_EXCEEDED" && failure.text.includes("subtasks");
    if (FINAL_CODES.includes(failure.code) || isTreeFull) this.makeFinal(failure);
    return failure;
  }

  /** If the function ends with this error, its task gets no further attempt. */
  makeFinal(failure: Error): void {
    this.#finalErrors ??= new WeakSet();
    this.#finalErrors.add(failure);
  }

  /** A `RetryLater` has left a durable timeout that has this much time to go. */
  limitDeferral(deferral: unknown, remainingMs: number): void {
    this.#deferralLimitsMs ??= new Map();
    this.#deferralLimitsMs.set(deferral, Math.min(remainingMs, this.deferralLimitMs(deferral)));
  }

  /** The longest delay that this error may cause: Infinity unless it has left a timeout. */
  deferralLimitMs(failure: unknown): number {
    return this.#deferralLimitsMs?.get(failure) ?? Infinity;
  }

  /** Whether `noted` has remembered this error. */
  isInvalidCall(failure: unknown): boolean {
    return this.#finalErrors?.has(failure as Error) ?? false;
  }

  /** Returns the error if it makes the task wait for a worker with other keys. */
  missingKeyIn(failure: unknown): Mq9Error | undefined {
    const mayBeTypingError = isError(failure, "NO_KEY") && !this.needsRecipients;
    return mayBeTypingError ? undefined : missingKeyIn(failure);
  }

  /** Whether a message with these options would leave the seal without the author's choice. */
  wouldLeak({ sealFor, plain }: { sealFor?: string; plain?: boolean }): boolean {
    return Boolean(this.seal) && (sealFor === undefined || sealFor === null) && !plain;
  }

  /**
   * The error for such a message. A task that has begun waits for other code, as for a key, because
   * a failure would undo its work. Inside a step, each wait would repeat the beginning of the step.
   */
  plainRefusal(isInStep: boolean): Mq9Error {
    if (this.current.task && this.current.attempt > 1 && !isInStep) {
      this.needsRecipients = true;
      return noKey(PLAIN_TEXT);
    }
    const failure = invalidRequest(PLAIN_TEXT);
    this.makeFinal(failure);
    return failure;
  }

  // --- Values ---------------------------------------------------------------------------------------------------

  /**
   * Send a TASK.UPDATE. `headers` are those of a result by reference or with files. `updateId` is
   * that of its sealed values: a new one by default.
   */
  async update(given: Fields, headers?: Record<string, string>, updateId?: string): Promise<void> {
    const fields = { ...given };
    if (given.snapshot !== undefined)
      fields.snapshot = new Json(storedJson(given.snapshot, "snapshot"));
    const needsSeal = this.seal || this.hasLateSends;
    const body = needsSeal
      ? await this.client.sealer.inOrder(this.#sealed(fields, headers, updateId))
      : fields;
    try {
      const reply = await this.sendUpdate(body, headers);
      this.isDeliveryPaused = Boolean(reply.delivery_paused);
    } catch (failure) {
      if (!isError(failure, "PAYLOAD_TOO_LARGE")) throw failure;
      const json = new TextEncoder().encode(encodeJson(body.snapshot ?? null, "snapshot"));
      if (json.length <= REFERENCE_BYTES) throw failure;
      const [snapshot, headers] = await this.uploadJson(json);
      await this.sendUpdate({ ...body, snapshot }, headers);
    }
  }

  /** Send these fields as they are. */
  sendUpdate(fields: Fields, headers?: Record<string, string>): Promise<Fields> {
    return this.command("TASK.UPDATE", fields, { msgId: this.client.nextId(), headers });
  }

  /** The fields for the broker. All values have the same id: so an answer that names its question also names the record. */
  async #sealed(
    fields: Fields,
    headers: Record<string, string> = {},
    updateId = newId(),
  ): Promise<Fields> {
    const { sealer } = this.client;
    const values = VALUES.filter((name) => fields[name] !== undefined).map(async (name) => {
      if (!this.seal) return [name, new Json(encodeJson(fields[name], name))];
      const { address, id, agent } = this.seal;
      const head = newHead(
        name === "result" && fields.state !== "completed" ? "reason" : name,
        address,
        updateId,
        id,
      );
      if (name === "snapshot") Object.assign(head, { caller: agent, root: this.root });
      if (name === "result" && headers[OBJECT]) head.object = true;
      if (name === "result" && headers[FILES]) head.files = true;
      return [
        name,
        await sealer.sealValue(
          name === "snapshot" ? sealer.ownName : agent,
          head,
          encodeJson(fields[name], name),
        ),
      ];
    });
    const sealed = Object.fromEntries(await Promise.all(values));
    if (fields.state === "input-required") sealed.ask = await this.#askForRoot(fields, updateId);
    return { ...fields, ...sealed, sends: fields.sends && (await Promise.all(fields.sends)) };
  }

  /** The field `ask`, with a copy of a subtask's question for the caller of the whole tree. */
  async #askForRoot({ ask, event }: Fields, updateId: string): Promise<Fields | undefined> {
    if (!this.seal || !this.root) return ask;
    const { sealer, logger } = this.client;
    const { id, caller } = splitRoot(this.root);
    if (!sealer.knows(caller)) {
      const name = JSON.stringify(caller);
      logger.warn(`only the parent can answer a subtask: the list of agents lacks ${name}`);
      return ask;
    }
    const head = newHead("question", this.seal.address, updateId, id);
    return { ...ask, sealed: await sealer.sealValue(caller, head, encodeJson(event, "event")) };
  }

  // --- Objects --------------------------------------------------------------------------------------------------

  /** Store a file as an object of the mailbox. */
  async upload(source: FileSource, isSealed = Boolean(this.seal)): Promise<Reference> {
    const address = await this.repeat(async (lease) => lease.mailAddress);
    return this.client.objects.store(address, source, { isSealed, signal: this.signal }, this);
  }

  /** Store a snapshot or the value of a step. In a sealed task, it is sealed already. */
  async uploadJson(json: Uint8Array): Promise<[value: object, headers: Record<string, string>]> {
    return referenceFields({ ...(await this.upload(json, false)), type: "json" });
  }

  /** The inverse of `uploadJson`, for the reference in a reply. */
  async downloadJson(reference: unknown): Promise<unknown> {
    const content = this.client.objects.content(referenceIn(reference));
    return resultValue(
      await this.repeat(() => loadContent(content, "save less", { signal: this.signal })),
      "json",
    );
  }

  // --- Requests -------------------------------------------------------------------------------------------------

  async acknowledge(options: AckOptions): Promise<void> {
    const { msgId } = this.current;
    await this.repeat((lease) =>
      this.client.settle(lease.mailAddress, lease.groupName, msgId, {
        ...options,
        fence: lease.fence,
      }),
    );
  }

  /** Send a command about the task, with the fencing token of its current message. */
  command(name: string, fields: Fields, options: CommandOptions = {}): Promise<Fields> {
    const waitsForSpace = fields.steps !== undefined; // the work in a step is finished, as that in a result is
    return this.repeat((lease) => {
      const ackWaitMs = name === "TASK.UPDATE" ? lease.lengthMs : undefined;
      const body = { fence: lease.fence, ack_wait_ms: ackWaitMs, ...fields };
      return this.client.command(name, [lease.mailAddress, this.name], body, options);
    }, waitsForSpace);
  }

  /** Send a command that needs no fencing token, about a task of this mailbox. */
  read(name: string, task: string, fields: Fields, signal?: AbortSignal): Promise<Fields> {
    const options = { waitMs: fields.max_wait_ms, signal };
    return this.repeat((lease) =>
      this.client.command(name, [lease.mailAddress, task], fields, options),
    );
  }

  /** `backlog`: other tasks wait for a worker. `blocked`: the subtasks of this task will not end soon. */
  readQueue(): Promise<Fields> {
    return this.read("TASK.GET", this.name, { limit: 0, queue: true });
  }

  /**
   * Send a request about something other than this task, such as a subtask or a name, and repeat it
   * during an outage. The function would take that error for the outcome of its call.
   */
  async outlastOutage<T>(request: () => Promise<T>): Promise<T> {
    for (const backoff = new Backoff(); ;) {
      try {
        return await request();
      } catch (failure) {
        if (!(failure instanceof UnavailableError) || this.hasEnded) throw failure;
        if (failure instanceof Closed && !this.stoppedBy) this.stop(failure);
        if (this.stoppedBy || !this.lease()) throw this.stoppedBy ?? failure;
      }
      await new Event().wait(backoff.next());
    }
  }

  /**
   * Send a request, and repeat it until the broker has replied or the lease has ended.
   *
   * This also waits for a rate limit. After the end of the function, it waits for a broker whose
   * disk or mailbox is full, for up to SPACE_WAIT_MS.
   */
  async repeat<T>(request: (lease: Lease) => Promise<T>, waitsForSpace = false): Promise<T> {
    const endMs = performance.now() + SPACE_WAIT_MS;
    for (const backoff = new Backoff(); ;) {
      const lease = this.lease();
      if (!lease || this.stoppedBy)
        throw (
          this.stoppedBy ?? new DeliveryLost("DELIVERY_LOST", "the lease of this message has ended")
        );
      this.lastLease = lease;
      try {
        return await request(lease);
      } catch (failure) {
        if (failure instanceof DeliveryLost || failure instanceof TaskEnded) this.stop(failure);
        if (failure instanceof Closed && !this.stoppedBy) this.stop(failure);
        if (failure instanceof Mq9Error && failure.retryAfterMs) {
          await new Event().wait(failure.retryAfterMs);
          continue;
        }
        if (
          !(failure instanceof Mq9Error) ||
          failure instanceof RequestError ||
          failure instanceof Closed
        )
          throw failure;
        if (!(failure instanceof UnavailableError)) {
          const canWait = (this.hasEnded || waitsForSpace) && performance.now() < endMs;
          if (!canWait) throw failure;
          this.client.logger.warn(
            `cannot store the result for message ${this.current.msgId}: ${failure}; retrying`,
          );
        }
      }
      await new Event().wait(backoff.next());
    }
  }
}
