/**
 * What the steps, sleeps, signals, questions and subtasks of one run share: its rows and its waits.
 *
 * A run is *durable* if its task has rows, or from its first step, sleep, signal, clean-up or name on. Only then it stores rows,
 * and ends when it only waits. docs/decisions/0094 has the reasons.
 */

import { scopeOf } from "./context.js";
import { TaskFailed } from "./errors.js";
import { type Call, type History, hash, type Row, type StepKind } from "./history.js";
import type { Source } from "./run-output.js";
import type { Send } from "./sends.js";
import type { RowExtras, StepStore } from "./step-store.js";
import type { TaskLink } from "./task-link.js";
import type { ModelCall } from "./usage.js";
import { pause, Suspended, type Waits } from "./waits.js";
import type { Fields } from "./wire.js";

/** The try of a step in which code runs. */
export interface StepScope {
  key: string;
  sends: Send[];
  /** The addresses and keys of the subtasks that it has used. */
  subtasks: Set<string>;
  source: Source;
  modelCalls: ModelCall[];
  /** After `returned`, the code that the try has left running belongs to the function. After `failed`, it has no output. */
  state: "running" | "returned" | "failed";
}

/** The key of one try of a step, and those of the steps that it calls. */
export class StepKeys {
  readonly #counts = new Map<string, number>();

  /** `isShared`: an earlier release has begun the step, and has given its key to nested steps. */
  constructor(
    readonly own: string,
    readonly isShared = false,
  ) {}

  /** Counts the call of a nested step, and returns its key. */
  next(name: string, input: string): string {
    if (this.isShared) return this.own;
    const call = [this.own, name, hash(input)].join("\n");
    const count = (this.#counts.get(call) ?? 0) + 1;
    this.#counts.set(call, count);
    return hash(`${call}\n${count}`).slice(0, 32);
  }
}

export class Run {
  /** The run does nothing new: it only finds the clean-up of a task that has ended. */
  isCollecting = false;
  /** An earlier release has begun the task, so nested steps have the key of the outer one. */
  hasSharedKeys = false;
  /** What aborts the functions of the running steps. */
  readonly tries = new Set<AbortController>();
  #unstored: Row[];

  constructor(
    readonly link: TaskLink,
    readonly store: StepStore,
    readonly history: History,
    readonly waits: Waits,
  ) {
    this.#unstored = history.rows.filter((row) => !row.number && !row.isSaved);
  }

  /** The step in which the caller runs. */
  get step(): StepScope | undefined {
    const step = scopeOf(this.link)?.step;
    return step?.state === "returned" ? undefined : step;
  }

  get isDurable(): boolean {
    return this.waits.isDurable;
  }

  /** Whether the function passes code that an earlier run has passed, and whose progress is known. */
  get isRepeating(): boolean {
    return this.isCollecting || (this.isDurable && this.history.isReplaying);
  }

  becomeDurable(): void {
    if (this.isDurable || this.waits.isSuspended) return;
    this.waits.isDurable = true;
    this.waits.addWork(0); // a branch may wait already
  }

  /**
   * The promise of a call as the function gets it. At the end of a durable run, it never settles: JavaScript has no error that
   * passes a `catch`, and an error in a branch that is not awaited yet would end the process.
   */
  forFunction<T>(call: Promise<T>): Promise<T> {
    const result = call.catch((failure) => {
      if (failure instanceof Suspended && this.isDurable) return new Promise<never>(() => {});
      throw failure;
    });
    result.catch(() => {}); // the function need not wait for it
    return result;
  }

  /** Throws an error if the function cannot wait here. */
  beginWait(call: string): void {
    if (!this.link.current.task) throw new TaskFailed(`\`${call}\` needs a task, but the message was not sent with \`submit\``);
    if (!this.step) return;
    throw new TaskFailed(`\`${call}\` cannot be inside a step, because the step would begin again: call it between two steps`);
  }

  /** Names a call for other systems: the same text in each run, and another one for each call. */
  stableKey(call: Call): string {
    return hash([this.link.current.task, this.store.round, this.history.floor, call.name, call.key].join("\n")).slice(0, 32);
  }

  /** Tell the running steps that nobody needs their results. */
  abortTries(reason: Error): void {
    for (const each of this.tries) each.abort(reason);
  }

  // --- Rows -----------------------------------------------------------------------------------------------------

  /** `History.take` for a call that any branch can make. A branch with the same input as the row goes first. */
  async find(kind: StepKind, call: Call): Promise<Row | undefined> {
    await this.waits.enter();
    const row = this.history.takeEqual(kind, call);
    const isAtPlace = () => this.history.atPlace(kind, call);
    if (!row && isAtPlace()) await this.waits.letOthersPass(isAtPlace);
    return row ?? this.history.take(kind, call);
  }

  value(row: Row): Promise<Fields> {
    return this.waits.work(() => this.store.value(row));
  }

  /** The caller has no row. This does not return if the run may do nothing new. */
  async beginNewWork(): Promise<void> {
    if (this.isCollecting) await this.halt();
    await this.waits.enter();
    if (this.isDurable) this.waits.checkOpen();
    this.history.isReplaying = false;
  }

  /** Wait for the end of the run. */
  halt(): Promise<never> {
    return this.waits.wait({});
  }

  /** Store a row, or keep it until the run becomes durable. */
  async record(row: Row, extras?: RowExtras): Promise<void> {
    this.history.rows.push(row);
    if (!this.isDurable) return void this.#unstored.push(row);
    if (this.link.hasEnded) throw new Suspended();
    try {
      await this.waits.complete(() => this.#storeEarlier().then(() => this.store.add(row, extras)));
    } catch (failure) {
      throw this.link.noted(failure);
    }
  }

  /** A durable run stores the answers and results that only its snapshot or its memory has. */
  async flush(): Promise<void> {
    if (this.isDurable && this.#unstored.length) await this.waits.complete(() => this.#storeEarlier());
  }

  async #storeEarlier(): Promise<void> {
    for (let row = this.#unstored.shift(); row; row = this.#unstored.shift()) await this.store.add(row);
  }

  /** The snapshot has replaced what the run has used. */
  onSaved(floor: number): void {
    this.#unstored = this.#unstored.filter((row) => !row.isUsed);
    this.history.onSaved(floor);
  }

  // --- Time -----------------------------------------------------------------------------------------------------

  /** Return when the clock of the broker has reached this time. */
  async sleepUntil(name: string, dueMs: number, signal?: AbortSignal): Promise<void> {
    const remainingMs = dueMs - this.store.nowMs();
    if (remainingMs <= 0) return;
    await this.beginNewWork();
    const isLong = remainingMs > this.waits.owner.lingerMs;
    if (isLong) await this.waits.wait({ untilMs: dueMs, name }, (ended) => pause(remainingMs, ended), signal);
    else await this.waits.work(() => pause(remainingMs, signal));
    this.waits.checkOpen();
  }
}
