/**
 * Follows the branches of a function through its promises: which outcome each one has received last, and whether one is busy.
 *
 * AsyncLocalStorage cannot do this, because `await` restores the context of its caller. So Node.js uses the promise hooks of V8.
 * Without them, each call follows the latest outcome of the run.
 */

/** The start of a function, or the outcome of a call. */
export interface Origin {
  readonly branches: Branches;
  /** The activity of the scope in which the code runs. */
  readonly activity: Activity;
  /** The code did not get this outcome as a branch of its own, so several branches can share it. */
  readonly isInherited: boolean;
  /** The id of the call. */
  readonly id: number;
  /** The origin of the call. */
  readonly parent?: Origin;
  /** Ascends in the order of delivery. */
  readonly number: number;
  readonly timeMs: number;
  /** How many leaves with this origin are awaited. */
  leafCount: number;
  /** I/O has woken code with this origin while a call was open, and so can have chosen its order. */
  followsIo?: boolean;
}

/** What is known of a promise. A *leaf* waits for no other promise, so it stands for I/O, a timer or a semaphore. */
interface Trace {
  /**
   * The origin of the code that has created the promise, and then of the code that has settled it.
   */
  origin: Origin;
  awaits?: Traced;
  /** The value of `awaitCount` at its creation. An async function or a combinator awaits something before it is awaited. */
  awaitsBefore: number;
  isLeaf: boolean;
  /**
   * The stack that has created an open promise without `awaits`. V8 formats the stack only when it
   * is read.
   */
  creator?: { stack?: string };
  /** For the promise of a durable call, the set that has it until it is awaited or settled. */
  unawaited?: Set<Trace>;
}

const TRACE = Symbol("mq9");
type Traced = Promise<unknown> & { [TRACE]?: Trace };

interface Runtime {
  setImmediate?(call: () => void): void;
  process?: {
    versions?: Record<string, string>;
    nextTick(call: () => void): void;
    getBuiltinModule?(
      name: string,
    ): { promiseHooks?: { createHook(hooks: object): unknown } } | undefined;
  };
}

const { process, setImmediate } = globalThis as Runtime;
const NO_LEAF = -1;
let current: Origin | undefined; // of the running code
let awaitCount = 0;
let hasHooks: boolean | undefined;

const hooks = {
  init(promise: Traced, awaits?: Traced): void {
    if (!current) return;
    const creator = awaits ? undefined : captureCreator();
    promise[TRACE] = {
      origin: current,
      awaits,
      awaitsBefore: awaits ? NO_LEAF : awaitCount,
      isLeaf: false,
      creator,
    };
    if (!awaits) return;
    const awaited = awaits[TRACE];
    awaited?.unawaited?.delete(awaited);
    if (awaited?.awaitsBefore === awaitCount) setLeaf(awaited, true);
    if (awaited?.creator) for (const each of leavesAround(awaited)) each.awaited.add(awaited);
    awaitCount++;
  },
  before(promise: Traced): void {
    const trace = promise[TRACE];
    current = undefined;
    if (!trace || trace.origin.branches.hasEnded) return;
    setLeaf(trace, false); // it was resolved with another promise
    current = trace.origin = trace.origin.branches.joined(
      trace.origin,
      trace.awaits?.[TRACE]?.origin,
    );
    trace.awaits = undefined;
    if (!current.branches.isInTurn) onWokenByIo(current);
  },
  after(): void {
    current = undefined;
  },
  settled(promise: Traced): void {
    const trace = promise[TRACE];
    if (!trace) return;
    trace.unawaited?.delete(trace);
    // For `await 1`, V8 settles a wrapper at once. Its parent is the async function, and no leaf.
    const wrapping = trace.awaits?.[TRACE];
    if (wrapping?.isLeaf) setLeaf(wrapping, false);
    // Timing can decide which holder of a semaphore wakes which of several waiters.
    const { isLeaf, origin } = trace;
    const hasRivals = isLeaf && origin.leafCount > 1;
    setLeaf(trace, false);
    const next = hasRivals ? origin : origin.branches.joined(origin, current);
    // A copy has the same cause. But the next job of a semaphore does not handle the error of the previous one.
    trace.origin =
      isLeaf && next !== origin
        ? { ...next, leafCount: 0, isInherited: true, followsIo: origin.followsIo }
        : next;
  },
};

/** Note the order that this I/O can have chosen: that of later calls, and of ending scopes. */
function onWokenByIo(origin: Origin): void {
  origin.followsIo ||= origin.activity.openCount > 0;
  for (let around = origin.activity.parent; around; around = around.parent)
    around.hasTimedBranch ||= around.branchCount > 1;
}

function setLeaf(trace: Trace, isLeaf: boolean): void {
  const change = Number(isLeaf) - Number(trace.isLeaf);
  trace.origin.leafCount += change;
  for (const leaves of leavesAround(trace)) {
    leaves.count += change;
    leaves.awaited.delete(trace);
  }
  trace.isLeaf = isLeaf;
  trace.awaitsBefore = NO_LEAF;
  trace.creator = undefined;
}

function leavesAround({ origin }: Trace): Leaves[] {
  return [origin.activity, origin.branches.leaves];
}

function captureCreator(): { stack?: string } {
  const errors = Error as unknown as {
    stackTraceLimit: number;
    captureStackTrace(target: object, below: unknown): void;
  };
  const creator = {};
  const limit = errors.stackTraceLimit;
  Reflect.set(errors, "stackTraceLimit", 2); // Node.js can have one frame between the creator and the hook
  errors.captureStackTrace(creator, hooks.init);
  Reflect.set(errors, "stackTraceLimit", limit);
  return creator;
}

/** Finds the leaves that start other promises before they are awaited, as that of `fetch` does. */
function isConstructed({ creator }: Trace): boolean {
  return /new Promise|withResolvers/.test(String(creator?.stack));
}

function installHooks(): boolean {
  try {
    const isNode = !process?.versions?.bun && !process?.versions?.deno;
    return Boolean(
      isNode && process?.getBuiltinModule?.("node:v8")?.promiseHooks?.createHook(hooks),
    );
  } catch {
    return false; // an edge runtime has only the name
  }
}

function within<T>(origin: Origin | undefined, call: () => T): T {
  const outer = current;
  current = origin;
  try {
    return call();
  } finally {
    current = outer;
  }
}

/** Add the promise of a durable call to `Branches.unawaited`, if the runtime shows promises. */
export function expectAwait(promise: Promise<unknown>): void {
  const trace = (promise as Traced)[TRACE];
  if (trace) trace.unawaited = trace.origin.branches.unawaited.add(trace);
}

/** Call code of the client, whose promises belong to no branch. */
export function untraced<T>(call: () => T): T {
  return within(undefined, call);
}

/** Call this when all promises have reacted. A timer would take a millisecond or more. */
export function afterReactions(call: () => void): void {
  if (setImmediate) {
    setImmediate(call);
    return;
  }
  const { port1, port2 } = new MessageChannel();
  port1.onmessage = () => {
    port1.close();
    call();
  };
  port2.postMessage(null);
}

/** The leaves that some code awaits. */
class Leaves {
  count = 0;
  /** Open promises that may be leaves too. */
  readonly awaited = new Set<Trace>();

  /** Whether the code awaits something other than a call. Undefined if the runtime hides this. */
  get isBusy(): boolean | undefined {
    return hasHooks ? this.count > 0 || [...this.awaited].some(isConstructed) : undefined;
  }
}

/** What the code of one scope waits for, without the scopes inside it. */
export class Activity extends Leaves {
  /** The number of the scope's open calls. */
  openCount = 0;
  /** The number of the scope's running calls of `task.branch`. */
  branchCount = 0;
  /** I/O has woken one of them beside another, and so can have chosen which one ends first. */
  hasTimedBranch = false;
  /** The activity of the code that has called `task.branch`. */
  parent?: Activity;
  /** The id of the latest outcome that it has received, itself or through an ended branch. */
  latestId = 0;
  /**
   * The id of the latest outcome of a branch that has ended since the scope's own latest outcome,
   * or 0.
   */
  winnerId = 0;

  /** Whether a branch has just ended, and others still run. */
  get hasWinner(): boolean {
    return this.branchCount > 0 && this.winnerId > 0;
  }
}

/** The branches of one run. A *turn* lasts until all promises have reacted to an event, so its order is deterministic. */
export class Branches {
  hasEnded = false;
  /** The promises of the open durable calls to which no code reacts. */
  readonly unawaited = new Set<Trace>();
  readonly leaves = new Leaves();
  /** The time before the latest stall is no lateness, or each run would wait twice as long. */
  stalledMs = 0;
  readonly #start: Origin = {
    branches: this,
    activity: new Activity(),
    isInherited: true,
    id: 0,
    number: 0,
    timeMs: performance.now(),
    leafCount: 0,
  };
  #latest = this.#start;
  #forgotten = 0; // the number of an origin
  #isInTurn = false;

  /** Whether a branch awaits something other than a call. Undefined if the runtime does not show this. */
  get isBusy(): boolean | undefined {
    return this.leaves.isBusy;
  }

  /** Whether the running code reacts to an outcome or to the start, and not to I/O. */
  get isInTurn(): boolean {
    return this.#isInTurn;
  }

  /** The origin of the running code. */
  get origin(): Origin {
    return current?.branches === this ? current : this.#latest;
  }

  /** Whether the running code has awaited the latest outcome. */
  get followsLatest(): boolean {
    return this.origin === this.#latest;
  }

  /** The cause for a call of the running code. */
  get cause(): number {
    // While scopes race, the outcome of the winner shows whether another run had the same one.
    const { hasWinner, winnerId } = this.origin.activity;
    if (hasWinner) return winnerId;
    return this.origin.number > this.#forgotten ? this.origin.id : 0;
  }

  /** Call the function. */
  start<T>(call: () => T): T {
    hasHooks ??= installHooks();
    this.#beginTurn();
    return within(this.#start, call);
  }

  /** Call code in a new scope. The code that awaits it keeps its own origin. */
  fork<T>(call: () => T, activity = new Activity()): T {
    if (current?.branches !== this) return call();
    return within({ ...current, activity, isInherited: true, leafCount: 0 }, call);
  }

  /**
   * How late the running code is: 0 in a turn. Otherwise I/O has woken the running code: this
   * begins a turn, and returns the time since an origin.
   */
  measureLateMs(since = this.#start): number {
    if (this.#isInTurn) return 0;
    this.#beginTurn();
    return Math.ceil(performance.now() - Math.max(since.timeMs, this.stalledMs)) || 1;
  }

  /** The promise of a call is about to settle. Returns the origin of the code that awaits it. */
  onOutcome(promise: Traced, id: number, cause: Origin, isInherited: boolean): Origin {
    const parent = cause.number > this.#forgotten ? cause : this.#start;
    const origin = {
      branches: this,
      activity: cause.activity,
      isInherited,
      id,
      parent,
      number: this.#latest.number + 1,
      timeMs: performance.now(),
      leafCount: 0,
    };
    promise[TRACE] = { origin, awaitsBefore: NO_LEAF, isLeaf: false };
    this.#latest = origin;
    origin.activity.latestId = id;
    origin.activity.winnerId = 0;
    this.#beginTurn();
    return origin;
  }

  /** A run that starts from a snapshot has not received the outcomes so far. */
  forget(): void {
    this.#forgotten = this.#latest.number;
  }

  /** The origin of code that `waker` has woken: that one if it follows from its own, as after an `await` of a function. */
  joined(own: Origin, waker?: Origin): Origin {
    if (waker?.activity !== own.activity || waker.number <= own.number) return own;
    if (own.number <= this.#forgotten) return waker;
    let ancestor = waker;
    while (ancestor.number > own.number) ancestor = ancestor.parent as Origin;
    return ancestor.number === own.number ? waker : own;
  }

  #beginTurn(): void {
    const end = () => {
      this.#isInTurn = false;
    };
    this.#isInTurn = true;
    // A tick that a microtask requests runs directly after the last microtask.
    if (hasHooks) queueMicrotask(() => process?.nextTick(end));
    else afterReactions(end);
  }
}
