/**
 * What the steps, sleeps, signals, questions and subtasks of one run share: its rows and its waits.
 *
 * A run is *durable* if its task has rows, or from its first step, sleep, signal, clean-up or name on. Only then it stores rows,
 * and ends when it only waits. docs/design/replay.md#runs has the reasons.
 */

import { ReceivedAnswers } from "./answer-records.js";
import { argumentDigests } from "./call-arguments.js";
import { scopeOf } from "./context.js";
import { differenceText } from "./differences.js";
import { Dispatcher, type Operation } from "./dispatcher.js";
import { TaskFailed } from "./errors.js";
import { FailedAgents } from "./failed-agents.js";
import type { FormScope } from "./forms/scopes.js";
import { anySignal } from "./forms/signals.js";
import { digestOf, hash, storedName } from "./history.js";
import { type Branches, expectAwait } from "./inspection/branches.js";
import { JournalWriter } from "./journal-writer.js";
import type { Arguments } from "./replay/calls.js";
import { type Call, type CallFields, Mismatch, recordOf } from "./replay/calls.js";
import type { CallKind } from "./replay/journal.js";
import { type Identity, Journal, newRow, type Row } from "./replay/journal.js";
import { Replay, type ReplayOptions } from "./replay/machine.js";
import { type Notice, UsedKeys } from "./replay/notices.js";
import type { Source } from "./run-output.js";
import { InvalidValue } from "./schemas.js";
import type { Send } from "./sends.js";
import type { Snapshot } from "./snapshots.js";
import type { RowExtras, StepStore } from "./step-store.js";
import { unrecognizedClass } from "./stored-errors.js";
import type { TaskLink } from "./task-link.js";
import { Tries } from "./tries.js";
import type { ModelCall } from "./usage.js";
import { pause, Suspended, type Waits } from "./waits.js";
import type { Fields } from "./wire.js";

const SUSPEND_MS = 10_000; // after lingering, a run that only waits begins to suspend within this time
const WARNINGS_MAX = 20; // of one task
const NUMBER_DIGITS = 12; // JSON keeps such a number exactly in every language

/** The try of a step in which code runs. */
export interface StepScope {
  key: string;
  sends: Send[];
  /** The addresses and keys of the subtasks that it has used. */
  subtasks: Set<string>;
  source: Source;
  /** Those of the tools around the step. They keep its output too, because a replay skips it with them. */
  outerSources: Source[];
  modelCalls: ModelCall[];
  /**
   * The state of the try. After `returned`, the code that the try has left running belongs to the
   * function. After `failed`, it has no output.
   */
  state: "running" | "returned" | "failed";
}

/** The running step of a framework's tool. The keyed steps inside it have rows of their own. */
export interface ToolScope {
  /** The same text in each run, also after a retry. */
  key: string;
  sources: Source[];
  /** End the try without a row, because the run has ended. */
  abandon(): void;
  /** See `KeyedOptions.leave`. */
  leave?: () => Promise<void>;
}

/** Watches the end of a function whose framework turns errors into text for its model. */
export interface Supervisor {
  /** An error for the worker. The function gets it from each further call, and ends with it. */
  readonly deciding?: unknown;
  /** Can stop the run. */
  onReturned(): Promise<void>;
  /** Returns the errors of steps that this error reports without having them as its cause. */
  onThrown(failure: unknown): unknown[];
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

export interface RunParts extends ReplayOptions {
  snapshot: Snapshot;
  waits: Waits;
  branches: Branches;
  /** Ends the wait for the function. */
  leave(): void;
}

export class Run {
  /** The run does nothing new: it finds the clean-up of a task that has ended, or checks new code. */
  isReadOnly = false;
  /** The floor of the last `save` which the function has passed. */
  floor: number;
  /** Why the task must pause. */
  mismatch?: Mismatch;
  readonly warnings: Mismatch[] = [];
  #usedKeys = new UsedKeys();
  /** The RetryLater errors that steps have thrown. */
  readonly deferralsOfSteps = new WeakSet<object>();
  failedAgents = new FailedAgents();
  /** The longest step that this run has executed. */
  longestStep = { name: "", durationMs: 0 };
  /** Release 0.7 has recorded steps of this task, and has not named their functions. */
  readonly hasOlderSteps: boolean;
  /** The calls before the function has read its snapshot, which each run makes. */
  readonly prologue: Call[] = [];
  /** Set by a simulation, whose script would give the same answer for ever. */
  onUnfitAnswer?: (problem: InvalidValue) => void;
  supervisor?: Supervisor;
  readonly answers = new ReceivedAnswers();
  readonly snapshot: Snapshot;
  readonly waits: Waits;
  readonly branches: Branches;
  readonly replay: Replay;
  readonly dispatcher: Dispatcher;
  readonly tries: Tries;
  readonly #writer: JournalWriter;
  readonly #leave: () => void;
  readonly #warned: Set<string | undefined>;
  #unstored: Row[] = []; // until the run becomes durable

  constructor(
    readonly link: TaskLink,
    readonly store: StepStore,
    parts: RunParts,
  ) {
    this.snapshot = parts.snapshot;
    this.floor = parts.snapshot.floor;
    this.waits = parts.waits;
    this.branches = parts.branches;
    const journal = new Journal(store.rows, this.floor, store.retriedAt, store.correctedAt);
    // Only a clean-up replays the rows of another task.
    if (store.name !== link.name) journal.restoreErrorsBeforeCleanup();
    this.replay = new Replay(journal, parts);
    this.replay.matcher.index.hasReadSnapshot = this.snapshot.isRead;
    // A yes to "Pay 5?" must not approve "Pay 5000?".
    if (store.hasCorrectedInput) this.replay.matcher.lockstep.onDiverged();
    this.hasOlderSteps = this.replay.journal.records.some(({ began }) => !began.args);
    this.#writer = new JournalWriter(store);
    this.#leave = parts.leave;
    this.#warned = new Set(
      store.rows.filter((row) => row.kind === "warning").map((row) => row.error),
    );
    this.tries = new Tries(link, (request) =>
      this.waits.complete(() => this.#writer.inOrder(request)),
    );
    this.dispatcher = new Dispatcher(this.replay, this.branches, this.waits, {
      showsSites: !link.seal,
      onWarning: (warning) => this.warn(warning),
      onMismatch: (mismatch) => this.stop(mismatch),
    });
    if (store.rows.length) this.becomeDurable();
  }

  /** The step in which the caller runs. */
  get step(): StepScope | undefined {
    const step = scopeOf(this.link)?.step;
    return step?.state === "returned" ? undefined : step;
  }

  /** The innermost explicit form around the caller. */
  get form(): FormScope | undefined {
    return scopeOf(this.link)?.form;
  }

  get isDurable(): boolean {
    return this.waits.isDurable;
  }

  /** The tool of a framework in whose step the caller runs, with no step of the program between. */
  get tool(): ToolScope | undefined {
    return this.step?.state === "running" ? scopeOf(this.link)?.tool : undefined;
  }

  /** Whether the function passes code that an earlier run has passed, and whose progress is known. */
  get isRepeating(): boolean {
    return this.isReadOnly || this.replay.isBehind();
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
  forFunction<T>(call: Promise<T>, { needsAwait = true } = {}): Promise<T> {
    const result = call.catch((failure) => {
      if (!(failure instanceof Suspended && this.isDurable)) throw failure;
      this.waits.unpark();
      return new Promise<never>(() => {});
    });
    result.catch(() => {}); // the function need not wait for it
    if (needsAwait) expectAwait(result);
    return result;
  }

  /** Throws an error if the function cannot wait here. */
  beginWait(call: string): void {
    if (!this.link.current.task)
      throw new TaskFailed(
        `\`${call}\` needs a task, but the message was not sent with \`submit\``,
      );
    if (!this.step) return;
    throw new TaskFailed(
      `\`${call}\` cannot be inside a step, because the step would begin again: call it between two steps`,
    );
  }

  /** Names a call for other systems: the same text in each run, and another one for each call. */
  stableKey({ name, key }: Identity): string {
    return hash([this.link.current.task, this.store.round, this.floor, name, key].join("\n")).slice(
      0,
      32,
    );
  }

  storedName(name: string): string {
    return storedName(this.link.first.sealedId, name);
  }

  digest(input?: string | Uint8Array): string {
    return digestOf(this.link.first.sealedId, input);
  }

  // --- Calls ----------------------------------------------------------------------------------------------------

  /** How the journal knows a call of the caller. `json` is its input, or its explicit key. */
  describe(kind: CallKind, name: string, json = ""): CallFields & { input: string } {
    const fields = { kind, name: this.storedName(name), input: this.digest(json) };
    const path = this.form?.path;
    if (!path) return fields;
    return { ...fields, input: this.digest(`${path}\n${json}`), plain: fields.input };
  }

  argumentDigests(values: Record<string, unknown>): Arguments {
    return argumentDigests(this.link.first.sealedId, values);
  }

  /** The number that stands for a text in the field `scope` of a call. It is never 0. */
  numberFor(text: string): number {
    return Number.parseInt(this.digest(text).slice(0, NUMBER_DIGITS), 16) + 1;
  }

  /** What cancels a call of the caller: its own signal, and the forms around it. */
  signalFor(own?: AbortSignal): AbortSignal | undefined {
    const around = this.form?.signal;
    return around ? anySignal(own, around) : own;
  }

  /** The function makes a call. It must not await anything before this, so that calls have the same order in each run. */
  perform<T>(fields: CallFields, operation: Operation<T>): Promise<T> {
    const onCalled = (call: Call) => {
      if (!this.snapshot.isRead) this.prologue.push(call);
      operation.onCalled?.(call);
    };
    const outcome = (call: Call) => {
      if (call.keyed && call.kind === "step")
        this.notify(this.#usedKeys.onOutcome(call, this.stableKey(recordOf(call).began)));
      return operation.outcome(call);
    };
    const path = this.form?.path;
    const scope = path ? this.numberFor(path) : 0;
    const outerScopes = this.form?.outerPaths.map((outer) => this.numberFor(outer)) ?? [];
    const call = { scope, outerScopes, ...fields };
    const signal = operation.signal ?? this.signalFor();
    return this.dispatcher.perform(call, { ...operation, onCalled, outcome, signal });
  }

  /** End the run. The task pauses when its running steps are stored. */
  stop(mismatch: Mismatch): void {
    this.mismatch ??= mismatch;
    this.becomeDurable(); // the function must not get an error that it could catch
    void this.waits.finish(0);
    this.#leave();
  }

  /** Stop the run because a call does not match the journal. This does not return. */
  async pause(mismatch: Mismatch): Promise<never> {
    this.stop(mismatch);
    throw new Suspended();
  }

  /** The output of a schema for a recorded value. If it has none, a release has changed the schema. */
  async outputOrPause(
    call: Call,
    validating: Promise<{ value: unknown } | InvalidValue>,
  ): Promise<unknown> {
    const validation = await this.waits.work(() => validating);
    if (!(validation instanceof InvalidValue)) return validation.value;
    return this.pause(
      new Mismatch("type", call.record, call, this.link.seal ? "" : validation.text),
    );
  }

  /**
   * Throw the error of a signal or a subtask. A missing key ends the run as a pause does, because
   * the function could take that error for the outcome of the call.
   */
  rethrow(failure: unknown): never {
    const missingKey = this.link.missingKeyIn(failure);
    if (!missingKey) throw failure;
    return this.endAttempt(missingKey);
  }

  /** Stop the run, and give this error to the worker. The function cannot catch it. */
  endAttempt(failure: Error & { code?: string }): never {
    this.link.endedBy ??= failure;
    this.stop(new Mismatch("type", undefined, undefined, failure.code));
    throw new Suspended();
  }

  /** This does not return if the run may do nothing new. */
  async beginNewWork(): Promise<void> {
    if (this.isReadOnly) await this.halt();
    await this.waits.enter();
    if (this.isDurable) this.waits.checkOpen();
  }

  /** Wait for the end of the run. */
  halt(): Promise<never> {
    return this.waits.wait({ isHeldBack: true });
  }

  /** Report a difference from the journal. Throws Mismatch if the run must not continue with it. */
  warn(warning: Mismatch): void {
    const { code, expected, actual, token } = warning;
    if (this.#hasOtherWinner(warning)) throw new Mismatch("timing", expected, actual, "", token);
    // The first run has reacted to an error, and this one does not know its class.
    const gone = expected && unrecognizedClass(this.dispatcher.errorOf(expected.began.cause));
    if (gone) {
      const advice = "keep its name and its bases until its tasks have ended";
      throw new Mismatch("type", expected, actual, `the error class ${gone} is gone: ${advice}`);
    }
    if (this.isReadOnly) this.warnings.push(warning);
    else this.addWarning((expected?.began ?? actual)?.name, code, differenceText(warning));
  }

  /** Store and log a notice, if there is one. */
  notify(notice: Notice | undefined): void {
    if (notice) this.addWarning(notice.name, notice.code, notice.text);
  }

  /** The log and the timeline of the task get each text once. */
  addWarning(name: string | undefined, code: string, error: string): void {
    if (this.isReadOnly || this.#warned.has(error) || this.#warned.size >= WARNINGS_MAX) return;
    this.#warned.add(error);
    this.link.client.logger.warn(
      `in the task of message ${this.link.current.msgId} of ${this.link.address}, ${error}`,
    );
    const row = newRow("warning", { name, key: code }, { error });
    this.record(row).catch(() => {}); // the log has it
  }

  /** Whether an input has changed because I/O outside steps has let another branch win, and not because the code has. */
  #hasOtherWinner({ code, expected, actual }: Mismatch): boolean {
    if (code !== "changed" || !expected || !actual || expected.isByName) return false;
    if (expected.isAfterVoid) return false; // a call that runs again changes the order
    const { journal, open } = this.replay;
    const { id, cause, shape } = expected.began;
    const hasOtherCause = actual.cause !== cause && actual.cause < id;
    const hasCause = journal.records.some((each) => each.began.id === cause && each.isClaimed);
    // A call that waits for a record can still be that cause, for example under another name.
    const wasCauseRemoved = !hasCause && [...open].every((each) => each === actual || each.record);
    return hasOtherCause && !wasCauseRemoved && shape === actual.shape;
  }

  // --- Rows -----------------------------------------------------------------------------------------------------

  value(row: Row): Promise<Fields> {
    return this.waits.work(() => this.store.value(row));
  }

  /** Store a row of a call that continues. */
  write(call: Call, row: Row, extras?: RowExtras): Promise<void> {
    this.#assign(call, row);
    return this.#recordWithEvents(row, extras);
  }

  /** Store the outcome of a call. Without a row, it travels with the next write. */
  async end(call: Call, row?: Row, extras?: RowExtras & { final?: boolean }): Promise<void> {
    if (!this.replay.open.has(call)) return; // the function has canceled it
    if (row && row.kind !== "calls") this.#assign(call, row);
    this.replay.end(call, { error: Boolean(row?.error), final: extras?.final });
    if (row) await this.#recordWithEvents(row, extras);
    this.replay.stored(call);
    this.dispatcher.schedule();
  }

  #assign(call: Call, row: Row): void {
    this.replay.wrote(call);
    recordOf(call).rows.push(row);
  }

  #recordWithEvents(row: Row, extras?: RowExtras): Promise<void> {
    row.order = this.replay.takeEvents();
    return this.record(row, extras);
  }

  /** Store a row, or keep it until the run becomes durable. */
  async record(row: Row, extras?: RowExtras): Promise<void> {
    if (this.isReadOnly) return;
    if (!this.isDurable) return void this.#unstored.push(row);
    if (this.link.hasEnded || this.waits.isSuspended) throw new Suspended();
    const writes = [
      ...this.#unstored.splice(0).map((each) => this.#writer.write(each)),
      this.#writer.write(row, extras),
    ];
    try {
      await this.waits.complete(() => Promise.all(writes).then());
    } catch (failure) {
      throw this.link.noted(failure);
    }
  }

  /** A durable run stores the events and rows that only its memory has. Returns the number of their last row. */
  async flush(): Promise<number> {
    if (!this.isDurable) return 0;
    const order = this.replay.takeEvents();
    const row = order.length ? newRow("calls", {}, { order }) : this.#unstored.pop();
    if (row) await this.record(row);
    return row?.number ?? 0;
  }

  /** Store the rows that the run has kept before it became durable. */
  async storeUnstored(): Promise<void> {
    const row = this.#unstored.pop();
    if (row) await this.record(row);
  }

  /** A replay passes a `save`. A retry can have discarded that snapshot, but the keys must be those of the first run. */
  passSave(): void {
    const { position, journal, matcher } = this.replay;
    matcher.keys.restart();
    if (position <= journal.lastSaved) return;
    const marksSave = (event: Fields) => event.is === "mark" && event.last >= position;
    const row = this.store.rows.find(({ order, number, kind }) =>
      order ? order.some(marksSave) : number === position && kind !== "repair",
    );
    const last = row?.order?.findLast(marksSave)?.last ?? 0;
    const missing = this.replay.missing();
    if (row && (!missing || missing.began.id > last)) this.floor = row.number;
  }

  /** Continue like a run that starts from a snapshot. Returns its floor. */
  async cutJournal(): Promise<number> {
    // Idempotency keys contain the floor, so it moves only with the journal.
    const lastNumber = () => this.store.rows.findLast((row) => row.kind !== "repair")?.number ?? 0;
    if (!this.replay.hasEvents && !this.#unstored.length && lastNumber() <= this.snapshot.floor) {
      this.replay.matcher.keys.restart();
      return this.snapshot.floor;
    }
    this.replay.mark();
    const marked = this.flush();
    this.replay.takeEvents(); // of a run that is not durable
    this.#unstored = [];
    this.replay.saved();
    if (!this.isDurable) this.replay.repeatPatches(); // no row has them yet
    this.#usedKeys = new UsedKeys();
    this.replay.matcher.index.hasReadSnapshot = this.snapshot.isRead;
    this.dispatcher.forgetErrors();
    this.failedAgents = new FailedAgents();
    const [floor] = await Promise.all([marked, this.flush()]);
    return floor || lastNumber(); // a run that is not durable stores no mark
  }

  // --- Time -----------------------------------------------------------------------------------------------------

  /**
   * Let the run end for an overdue question, before new work. A question and its answer pass only
   * between runs, so a busy branch must let the run end.
   */
  async #yieldToQuestion(name: string, signal?: AbortSignal): Promise<void> {
    const ageMs = this.waits.overdueQuestionMs;
    await this.waits.wait(
      { untilMs: this.store.nowMs(), name },
      (ended) => pause(ageMs, ended),
      signal,
    );
  }

  /**
   * Prolong a wait until the run suspends, so that the paused mailbox holds the task back. If another
   * branch keeps working, the wait ends after a few seconds, because that branch may depend on it.
   */
  async yieldToDeliveryPause(name: string, dueMs: number, signal?: AbortSignal): Promise<void> {
    const remainingMs = Math.max(dueMs - this.store.nowMs(), 0);
    const lengthMs = remainingMs + this.waits.owner.lingerMs + SUSPEND_MS;
    await this.waits.wait({ untilMs: dueMs, name }, (ended) => pause(lengthMs, ended), signal);
  }

  /** The sleep of a timeout: it keeps no run alive, and ends none. */
  async waitForDeadline(name: string, dueMs: number, signal?: AbortSignal): Promise<void> {
    const wait = { untilMs: dueMs, name, isTimer: true };
    await this.waits.wait(wait, (ended) => pause(dueMs - this.store.nowMs(), ended), signal);
  }

  /** Return when the clock of the broker has reached this time. */
  async sleepUntil(name: string, dueMs: number, signal?: AbortSignal): Promise<void> {
    if (this.waits.overdueQuestionMs && this.store.hasJournal && !this.link.seal)
      await this.#yieldToQuestion(name, signal);
    const remainingMs = dueMs - this.store.nowMs();
    if (remainingMs <= 0) return;
    await this.beginNewWork();
    const isLong = remainingMs > this.waits.owner.lingerMs;
    if (isLong)
      await this.waits.wait({ untilMs: dueMs, name }, (ended) => pause(remainingMs, ended), signal);
    else await this.waits.work(() => pause(remainingMs, signal));
    this.waits.checkOpen();
  }
}
