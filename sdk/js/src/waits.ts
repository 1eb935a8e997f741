/**
 * Ends a run when only waits remain, so that the task continues in the broker and needs no worker.
 *
 * A function can have branches that run at the same time. Each one *works*, for example in a step, or *waits*, or is *busy* with
 * something else. I/O and a semaphore look alike, so a busy branch delays the end only for a while.
 */

import { Event, TIMER_MAX_MS } from "./retry.js";
import type { Asked } from "./snapshots.js";
import type { Fields } from "./wire.js";

export const SETTLE_MS = 20; // enough for a branch to get from one step to the next
const QUESTION_MS_MAX = 10_000; // then the steps beside a question let the run end

/** The run has ended. A function gets this error only if its run is not durable; see `Run.forFunction`. */
export class Suspended extends Error {
  override name = "Suspended";

  constructor() {
    super("the run has ended; the function runs again when its task continues");
  }
}

/** What one branch waits for. */
export interface Wait {
  untilMs?: number;
  /** The name of the sleep. */
  name?: string;
  /** The node of a subtask. */
  child?: string;
  /** The sleep of a timeout. It alone is no reason to suspend the task. */
  isTimer?: boolean;
  /** Gives up the wait. `Waits.wait` sets it. */
  signal?: AbortSignal;
  signalName?: string;
  /** No signal up to this number is the right one. */
  signalsAfter?: number;
  question?: Asked;
  /** A step for the next worker. */
  isHeldBack?: boolean;
}

/** What the waits need of their run. */
export interface WaitsOwner {
  /** A worker waits so long for a task, because that is cheaper than a new run. */
  lingerMs: number;
  /** The time for a busy branch. `mayHang`: only a signal or a sleep would continue the task. */
  busyMs(mayHang: boolean): number;
  /** See `Branches.isBusy`. */
  isBusy(): boolean | undefined;
  /** Whether the run cannot wait for `lingerMs`. */
  isInAHurry(): Promise<boolean>;
  /** Gives the waits to the broker. */
  handOver(waits: Wait[]): Promise<void>;
  /** A durable run has ended. */
  onSuspended(): void;
}

export class Waits {
  /** Whether the run is durable. Only a durable run ends when only waits remain. */
  isDurable = false;
  isSuspended = false;
  /** The suspended run can continue in this worker. Whatever the function does meanwhile ends this. */
  isParked = false;
  /** A branch may have been busy when the run suspended. */
  isCutOff = false;
  #isClosed = false;
  #stoppedBy?: Error;
  #workCount = 0;
  readonly #hasNoWork = new Event();
  readonly #waits = new Map<Wait, (failure: unknown) => void>(); // with what ends them
  readonly #questions = new Map<Wait, number>(); // those of them, with the time of their start
  readonly #kept = new Set<Promise<unknown>>();
  #timer?: ReturnType<typeof setTimeout>; // measures the pause
  #ending?: Promise<void>; // the broker is getting the waits

  constructor(readonly owner: WaitsOwner) {}

  /** Whether the run ends unless something happens soon. */
  get canEnd(): boolean {
    if (!this.isDurable || this.#workCount) return false;
    for (const wait of this.#waits.keys()) if (!wait.isTimer) return true;
    return false;
  }

  /** Whether the run can end while it waits for this subtask. */
  maySuspendFor(child: string): boolean {
    return this.isDurable && [...this.#waits.keys()].some((wait) => wait.child === child);
  }

  get workCount(): number {
    return this.#workCount;
  }

  /** Present while the broker is getting the waits. */
  get ending(): Promise<void> | undefined {
    return this.#ending;
  }

  /** Whether the function gets no more outcomes. */
  get isOver(): boolean {
    return this.isSuspended || Boolean(this.#stoppedBy) || (this.#isClosed && this.isDurable);
  }

  /** For how long the work of other branches has kept a question in this run; 0 unless that is too long. */
  get overdueQuestionMs(): number {
    const [startMs] = this.#questions.values();
    const ageMs = startMs === undefined ? 0 : performance.now() - startMs;
    return ageMs > (Math.min(10 * this.owner.lingerMs, QUESTION_MS_MAX) || QUESTION_MS_MAX)
      ? ageMs
      : 0;
  }

  endReason(): Error {
    return (!this.isSuspended && this.#stoppedBy) || new Suspended();
  }

  // --- For the branches -----------------------------------------------------------------------------------------

  /** Return if a branch may continue. Otherwise throw what ends it. */
  async enter(): Promise<void> {
    while (this.#ending) await this.#ending;
    if (this.isSuspended) throw new Suspended();
    if (this.#stoppedBy) throw this.#stoppedBy;
  }

  /** Whether a durable run has ended, so that a call of its function must have no effect. */
  refusesCall(): boolean {
    this.unpark();
    return this.isDurable && this.isSuspended;
  }

  /** The function has done something, so the next run must replay it. */
  unpark(): void {
    this.isParked = false;
  }

  /** Throws Suspended if the function has ended: a branch that it has left must begin nothing. */
  checkOpen(): void {
    if (this.#isClosed) throw new Suspended();
  }

  /** The run does not end during this call. */
  async work<T>(call: () => Promise<T>): Promise<T> {
    this.addWork(1);
    try {
      return await call();
    } finally {
      this.addWork(-1);
    }
  }

  /**
   * Count as work a request that must also end before the broker gets the result of the function.
   */
  complete(call: () => Promise<void>): Promise<void> {
    const work: Promise<void> = this.work(call).finally(() => this.#kept.delete(work));
    this.#kept.add(work);
    return work;
  }

  addWork(count: number): void {
    this.#workCount += count;
    if (this.#workCount) this.#hasNoWork.clear();
    else this.#hasNoWork.set();
    this.#onNews();
  }

  /** Return the outcome if it arrives while the run lasts. The program can give up the wait with `signal`. */
  async wait<T>(
    wait: Wait,
    outcome?: (signal: AbortSignal) => Promise<T>,
    signal?: AbortSignal,
  ): Promise<T> {
    do await this.enter();
    while (this.#ending); // another branch was faster
    const endsAtOnce = wait.question && !this.isDurable;
    if (!endsAtOnce) this.checkOpen();
    signal?.throwIfAborted();
    wait.signal = signal;
    const ended = new AbortController();
    const onAbort = () => this.#waits.get(wait)?.(signal?.reason);
    signal?.addEventListener("abort", onAbort);
    try {
      return await new Promise<T>((resolve, reject) => {
        this.#waits.set(wait, reject);
        if (wait.question) this.#questions.set(wait, performance.now());
        outcome?.(ended.signal).then(resolve, reject);
        if (endsAtOnce) this.#beginEnd();
        this.#onNews();
      });
    } finally {
      signal?.removeEventListener("abort", onAbort);
      ended.abort();
      this.#waits.delete(wait);
      this.#questions.delete(wait);
      this.#onNews();
      await this.enter();
    }
  }

  // --- The pause ------------------------------------------------------------------------------------------------

  #onNews(): void {
    clearTimeout(this.#timer);
    const isOver = this.#ending || this.isSuspended || this.#isClosed;
    this.#timer =
      this.canEnd && !isOver ? setTimeout(() => this.#onSettled(), SETTLE_MS) : undefined;
  }

  async #onSettled(): Promise<void> {
    const timer = this.#timer;
    const waits = [...this.#waits.keys()];
    const isUrgent = waits.some((wait) => wait.question || wait.isHeldBack);
    const mayLastLong = !isUrgent && !waits.some((wait) => wait.child);
    const startMs = performance.now() - SETTLE_MS;
    const lingerMs = isUrgent || (await this.owner.isInAHurry()) ? 0 : this.owner.lingerMs;
    const check = () => {
      const isBusy = this.owner.isBusy();
      const busyMs = isBusy === false ? 0 : this.owner.busyMs(Boolean(isBusy) && mayLastLong);
      const remainingMs = startMs + Math.max(lingerMs, busyMs) - performance.now();
      if (remainingMs <= 0) this.#beginEnd();
      else this.#timer = setTimeout(check, isBusy ? SETTLE_MS : remainingMs);
    };
    if (this.#timer === timer) check(); // unless there was news meanwhile
  }

  #beginEnd(): void {
    this.#ending = this.#end([...this.#waits.keys()]).finally(() => {
      this.#ending = undefined;
      this.#onNews();
    });
  }

  async #end(waits: Wait[]): Promise<void> {
    try {
      await this.owner.handOver(waits);
    } catch (failure) {
      const asking = waits.find((wait) => wait.question);
      for (const wait of asking ? [asking] : waits) this.#waits.get(wait)?.(failure);
      return;
    }
    this.isSuspended = true;
    this.#endAll(new Suspended());
    if (this.isDurable) this.owner.onSuspended();
  }

  #endAll(reason: Error): void {
    for (const end of this.#waits.values()) end(reason);
  }

  // --- For the worker -------------------------------------------------------------------------------------------

  /** The function has ended. Begin nothing new, and give the steps that still run this time to end. */
  async finish(timeoutMs: number): Promise<void> {
    this.#isClosed = true;
    this.#onNews();
    await this.#ending;
    if (this.#waits.size) this.#endAll(new Suspended());
    if (timeoutMs && this.#workCount && !this.#stoppedBy) await this.#hasNoWork.wait(timeoutMs);
    await Promise.allSettled(this.#kept);
  }

  /** The program must stop its work. */
  stop(reason: Error): void {
    this.#stoppedBy = reason;
    this.#hasNoWork.set();
    this.#endAll(reason);
  }
}

/** Return after this time, or throw the reason of the signal. */
export async function pause(durationMs: number, signal?: AbortSignal): Promise<void> {
  const isAborted = new Event();
  const onAbort = () => isAborted.set();
  signal?.addEventListener("abort", onAbort);
  for (let restMs = durationMs; restMs >= 0 && !signal?.aborted; restMs -= TIMER_MAX_MS) {
    await isAborted.wait(Math.min(restMs, TIMER_MAX_MS));
  }
  signal?.removeEventListener("abort", onAbort);
  signal?.throwIfAborted();
}

/** The field `wait` of a TASK.UPDATE. Each wait can resume the task, also beside a question. */
export function waitFields(waits: Wait[]): Fields | undefined {
  const fields: Fields = {};
  const children = new Set<string>();
  const signals = new Set<string>();
  for (const { untilMs, name, child, signalName, signalsAfter = 0 } of waits) {
    if (untilMs && untilMs < (fields.until_ms ?? Number.POSITIVE_INFINITY))
      Object.assign(fields, { until_ms: untilMs, name });
    if (child) children.add(child);
    if (!signalName) continue;
    signals.add(signalName);
    fields.signals_after = Math.min(signalsAfter, fields.signals_after ?? signalsAfter);
  }
  if (children.size) fields.children = [...children];
  if (signals.size) fields.signals = [...signals];
  return Object.keys(fields).length ? fields : undefined;
}
