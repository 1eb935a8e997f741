/** Connects the calls of a function to the state machine in replay/: starts their work, and settles their promises in order. */

import { callingLine } from "./call-arguments.js";
import { CallOrder } from "./call-order.js";
import { errorChain } from "./failures.js";
import { afterReactions, type Branches, type Origin, untraced } from "./inspection/branches.js";
import { Call, type CallFields, hasArguments, Mismatch, recordOf } from "./replay/calls.js";
import type { Replay } from "./replay/machine.js";
import { SETTLE_MS, Suspended, type Waits } from "./waits.js";

const STALL_TIMER_MS = 50; // see `#stallAfter`

/** What one kind of call does. */
export interface Operation<T> {
  /** The function has made the call. */
  onCalled?(call: Call): void;
  /** Before `execute`: the broker's time at which a wait has ended, if it has. `execute` then ends the call without an `await`. */
  look?(call: Call): Promise<number | undefined>;
  /** Does the work, and stores the outcome. An error goes to the function at once, and is no outcome. */
  execute(call: Call): Promise<void>;
  /** Returns or throws the stored outcome. */
  outcome(call: Call): Promise<T>;
  /** The function cancels the call with it. */
  signal?: AbortSignal;
  /** Called when the call is dropped, unless an earlier run has canceled it too. */
  onDropped?(call: Call): void;
}

/** What the dispatcher reports to its run. */
export interface DispatcherOwner {
  /** Whether a pause may show the lines of the program. */
  showsSites: boolean;
  onWarning(mismatch: Mismatch): void;
  onMismatch(mismatch: Mismatch): void;
}

interface Pending {
  operation: Operation<unknown>;
  origin: Origin;
  promise: Promise<unknown>;
  resolve(value: unknown): void;
  reject(failure: unknown): void;
  onAbort(): void;
  isExecuting?: boolean;
}

/** An error that the function has received, with the calls from which it comes. */
interface Failure {
  error: unknown;
  calls: Call[];
}

export class Dispatcher {
  readonly order: CallOrder;
  readonly #pending = new Map<Call, Pending>();
  #failures: Failure[] = [];
  readonly #failedCalls = new Map<Origin, Call[]>(); // to which the code with this origin reacts
  // The sleep, value or submission through which the code with this origin reacts to an error.
  readonly #reactions = new Map<Origin, Call[]>();
  readonly #parked: Call[] = [];
  /** The fan-outs with a failed item whose loop still gets the results from before that error. */
  readonly stoppedFanOuts = new Set<object>();
  #isScheduled = false;
  #holds = 0;
  #isStuck = false;
  #stallTimer?: ReturnType<typeof setTimeout>;

  constructor(
    private readonly replay: Replay,
    private readonly branches: Branches,
    private readonly waits: Waits,
    private readonly owner: DispatcherOwner,
  ) {
    this.order = new CallOrder(replay);
  }

  /** The function makes a call. */
  perform<T>(fields: CallFields, operation: Operation<T>): Promise<T> {
    const { branches, replay } = this;
    const { origin, cause } = branches;
    operation.signal?.throwIfAborted();
    const reactsTo = this.#failedCalls.get(origin) ?? [];
    const joins = !replay.open.size && !this.stoppedFanOuts.size && branches.followsLatest;
    const call = new Call({
      cause,
      reactsTo: this.#reactions.get(origin)?.concat(reactsTo) ?? reactsTo,
      joins,
      lateMs: fields.isNested ? 0 : branches.measureLateMs(origin),
      ...fields,
    });
    // A branch can fork again after its outcome. Only arguments would show that.
    const hasJustStarted = origin.isInherited && !reactsTo.length;
    call.forked = hasJustStarted || !hasArguments(call);
    const pending = { operation, origin, onAbort: () => this.#drop(call) } as Pending;
    return untraced(() => {
      Object.assign(pending, Promise.withResolvers());
      this.#pending.set(call, pending);
      operation.signal?.addEventListener("abort", pending.onAbort);
      this.#tell(() => {
        if (!call.isNested) this.order.onCall(call, origin);
        replay.call(call, { mayJoinSequence: !call.isNested });
        if (replay.mayPauseFor(call) && this.owner.showsSites) call.site = callingLine();
        operation.onCalled?.(call);
      });
      this.schedule();
      return pending.promise as Promise<T>;
    });
  }

  /** The calls whose errors are this one, or its causes. */
  causesOf(failure: unknown): Call[] {
    const chain = errorChain(failure);
    return this.#failures.flatMap(({ error, calls }) => (chain.has(error) ? calls : []));
  }

  /** The error that the function has received from the call with this id. */
  errorOf(id: number): unknown {
    return this.#failures.find(({ calls }) => calls[0]?.record?.began.id === id)?.error;
  }

  /**
   * An error leaves a scope, so the next calls of the running code react to it. Returns the error.
   *
   * `recorded` is the error of a decision that it has caused. Both become void together.
   */
  rethrown(error: unknown, recorded?: Error): unknown {
    if (recorded) this.#failures.push({ error, calls: this.causesOf(recorded) });
    const { origin } = this.branches;
    const earlier = this.#failedCalls.get(origin) ?? [];
    this.#failedCalls.set(origin, [...earlier, ...this.causesOf(error)]);
    return error;
  }

  /** A parked run continues: each of its calls looks whether its wait has ended. */
  restart(): void {
    this.#start(this.#parked.splice(0));
  }

  /** A snapshot has replaced the calls so far. */
  forgetErrors(): void {
    this.#failures = [];
    this.#failedCalls.clear();
    this.#reactions.clear();
  }

  /** Nothing begins or is delivered during this work. */
  async hold<T>(work: () => Promise<T>): Promise<T> {
    this.#holds++;
    try {
      return await this.waits.work(work);
    } finally {
      this.#holds--;
      this.schedule();
    }
  }

  /** Something has changed. */
  schedule(): void {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    this.waits.addWork(1);
    this.#setStuck(undefined);
    afterReactions(() => {
      this.#isScheduled = false;
      if (!this.#holds) this.#advance();
      this.waits.addWork(-1);
    });
  }

  #advance(): void {
    const { waits, replay } = this;
    if (waits.ending) {
      void waits.ending.then(() => this.schedule());
    } else if (waits.isOver) {
      for (const [call, { isExecuting }] of this.#pending)
        if (!isExecuting) this.#take(call)?.reject(waits.endReason());
    } else {
      this.#tell(() => {
        this.order.onSettled();
        replay.takePositions();
      });
      // A warning about a position can pause the run. The function must not get that outcome.
      this.#tell(() => {
        this.#start(replay.toExecute());
        const call = replay.toDeliver();
        if (call) void this.hold(() => this.#deliver(call));
        else this.#setStuck(replay.patienceMs());
      });
    }
  }

  /** Give the machine an event, unless the run is over. */
  #tell(event: () => void): void {
    if (this.waits.isOver) return;
    try {
      event();
      for (const warning of this.replay.warnings.splice(0)) this.owner.onWarning(warning);
    } catch (failure) {
      if (!(failure instanceof Mismatch)) throw failure;
      this.owner.onMismatch(failure);
    }
  }

  // --- Work and outcomes ----------------------------------------------------------------------------------------

  #start(calls: Call[]): void {
    const looking: Call[] = [];
    for (const call of calls) {
      if (this.#pending.get(call)?.operation.look) looking.push(call);
      else void this.#execute(call);
    }
    if (looking.length) void this.waits.work(() => this.#startInOrder(looking));
  }

  /**
   * Start waits in the order of their ends. Of the waits that have ended while no run was active,
   * the first one wins a race.
   */
  async #startInOrder(calls: Call[]): Promise<void> {
    const look = async (call: Call) => {
      const endMs = await this.#pending
        .get(call)
        ?.operation.look?.(call)
        .catch((failure) => void this.#abandon(call, failure));
      return { call, endMs: endMs ?? Number.MAX_SAFE_INTEGER };
    };
    const looked = await Promise.all(calls.map(look));
    for (const { call } of looked.sort((one, other) => one.endMs - other.endMs))
      void this.#execute(call);
  }

  async #execute(call: Call): Promise<void> {
    const pending = this.#pending.get(call);
    if (!pending) return;
    pending.isExecuting = true;
    try {
      await pending.operation.execute(call);
    } catch (failure) {
      if (failure instanceof Suspended && this.waits.isParked) return void this.#parked.push(call);
      this.#abandon(call, failure);
    }
    pending.isExecuting = false;
    this.schedule();
  }

  /** The journal gets no outcome, so a later run executes the call. */
  #abandon(call: Call, failure: unknown): void {
    this.replay.open.delete(call);
    this.#take(call)?.reject(failure);
  }

  async #deliver(call: Call): Promise<void> {
    const { operation, origin, promise, resolve, reject } = this.#take(call) as Pending;
    const [outcome] = await Promise.allSettled([operation.outcome(call)]);
    if (call.isNested)
      return outcome.status === "fulfilled" ? resolve(outcome.value) : reject(outcome.reason);
    const next = this.branches.onOutcome(promise, recordOf(call).began.id, origin, call.inSequence);
    if (call.reactsTo.length && (call.isValue || ["sleep", "subtask"].includes(call.kind)))
      this.#reactions.set(next, [call]);
    if (outcome.status === "fulfilled") return resolve(outcome.value);
    if (recordOf(call).ended?.error) {
      this.#failures.push({ error: outcome.reason, calls: [call] });
      this.#failedCalls.set(next, [call]);
    }
    reject(outcome.reason);
  }

  #drop(call: Call): void {
    const { operation, reject } = this.#take(call) as Pending;
    this.#tell(() => {
      const isNew = !call.record?.dropped;
      this.replay.drop(call, this.branches.measureLateMs());
      if (isNew) operation.onDropped?.(call);
    });
    reject(operation.signal?.reason);
    this.schedule();
  }

  #take(call: Call): Pending | undefined {
    const pending = this.#pending.get(call);
    this.waits.unpark();
    this.#pending.delete(call);
    this.order.onClosed(call);
    pending?.operation.signal?.removeEventListener("abort", pending.onAbort);
    return pending;
  }

  // --- Stalls ---------------------------------------------------------------------------------------------------

  /** A run that waits for a call of its function must not suspend, so this counts as work. */
  #setStuck(patienceMs: number | undefined): void {
    const isStuck = patienceMs !== undefined;
    if (isStuck !== this.#isStuck) this.waits.addWork(isStuck ? 1 : -1);
    this.#isStuck = isStuck;
    clearTimeout(this.#stallTimer);
    if (!isStuck) return;
    const isCertain = this.branches.isBusy === false && !this.replay.lateMs();
    this.#stallAfter(isCertain ? SETTLE_MS : patienceMs);
  }

  /**
   * Wait with many short timers. While an overloaded machine delays a timer, it delays the function
   * too, so that time must not count.
   */
  #stallAfter(remainingMs: number): void {
    const pauseMs = Math.min(remainingMs, STALL_TIMER_MS);
    this.#stallTimer = setTimeout(
      () => (pauseMs < remainingMs ? this.#stallAfter(remainingMs - pauseMs) : this.#onStalled()),
      pauseMs,
    );
  }

  /** Other work, such as a running step, can still lead to the expected call. */
  #onStalled(): void {
    const queued = this.branches.isBusy !== false;
    this.branches.stalledMs = performance.now();
    if (this.waits.workCount === 1) this.#tell(() => this.replay.stall(queued));
    else this.#tell(() => this.replay.takeEqualWithCause());
    this.schedule();
  }
}
