/**
 * A durable timeout: a sleep that runs beside a block, and cancels it when the sleep ends.
 *
 * The end of a sleep is an outcome, so each replay cancels the block at the same point of the
 * journal. If the block ends first, it cancels the sleep, and the journal records that too.
 *
 * JavaScript cannot stop the block itself. So its later calls are refused, and it has its own
 * scope: a call that the first run has refused must not take the record of one after the block.
 */

import type { Scope } from "../context.js";
import { invalidRequest, TimeoutExpired } from "../errors.js";
import { errorChain, hasCode } from "../failures.js";
import { untraced } from "../inspection/branches.js";
import { DELAY_MS_MAX } from "../limits.js";
import type { Call } from "../replay/calls.js";
import type { Run } from "../run.js";
import { sleep } from "../sleeps.js";
import { momentS, wholeMs } from "../times.js";
import { pause } from "../waits.js";
import { Changes } from "./changes.js";
import {
  canRecord,
  checkFormName,
  clockMs,
  decide,
  START,
  synchronizedClockMs,
} from "./decisions.js";
import { Gate } from "./gates.js";
import { inScope, type RunningForm } from "./scopes.js";
import { ownSignal } from "./signals.js";

export type TimeoutBlock<T> = (form: RunningForm) => T | PromiseLike<T>;

/** One timeout in one run. */
export class Timeout<T> {
  readonly #changes = new Changes();
  readonly #cancelingBlock = new AbortController();
  readonly #cancelingTimer = new AbortController();
  #sleep?: Call;
  /** The timer has fired, or has failed: the block must not continue without one. */
  #timerEnd?: { failure: unknown };

  /** Throws INVALID_REQUEST. */
  constructor(
    private readonly run: Run,
    private readonly scope: Scope,
    private readonly name: string,
    private readonly when: number | Date,
    private readonly work: TimeoutBlock<T>,
  ) {
    checkFormName(name, "timeout");
    if (!(when instanceof Date) && typeof when !== "number")
      throw invalidRequest("`timeout` needs a name, and then milliseconds or a Date");
    if (typeof work !== "function")
      throw invalidRequest("`timeout` needs a function, and not its result");
    const nowMs = clockMs(run);
    if (this.#deadlineMs(nowMs) - nowMs > DELAY_MS_MAX)
      throw invalidRequest("a timeout can last up to 365 days");
  }

  /** See `RunningTask.timeout`. */
  async result(): Promise<T> {
    const { run, scope, work } = this;
    const { id, deadline_ms: deadlineMs } = await decide(run, this.name + START, async (id) => ({
      id,
      deadline_ms: this.#deadlineMs(await synchronizedClockMs(run)),
    }));
    const gate = new Gate(run, deadlineMs);
    void inScope(run, scope, { name: `${id}.timer` }, () => this.#runTimer(deadlineMs));
    const signal = ownSignal(this.#cancelingBlock.signal);
    const block = inScope(run, scope, { name: id, signal, gate }, work);
    try {
      await this.#untilEnd(block, deadlineMs);
      if (this.#timerEnd) throw this.#timerEnd.failure;
      return await block;
    } catch (failure) {
      throw run.dispatcher.rethrown(failure);
    } finally {
      gate.remove();
    }
  }

  #deadlineMs(nowMs: number): number {
    const { when } = this;
    if (when instanceof Date) return Math.round(momentS("the end of a timeout", when) * 1000);
    return nowMs + (wholeMs(when) ?? 0);
  }

  /** Return when the block has ended in time, or `#timerEnd` is set. */
  async #untilEnd(block: Promise<unknown>, deadlineMs: number): Promise<void> {
    const { run } = this;
    let hasEnded = false;
    let failure: unknown;
    const onEnded = (thrown?: unknown) => {
      hasEnded = true;
      failure = thrown;
      this.#changes.notify();
    };
    block.then(() => onEnded(), onEnded);
    await this.#changes.until(() => hasEnded || Boolean(this.#timerEnd));
    if (this.#timerEnd) return;

    // A `RetryLater` must not postpone the timeout. Before the deadline, the worker shortens its
    // delay. After it, the block waits for the timer, which it would outrun in every run.
    const deferrals = this.#newDeferralsIn(failure);
    const remainingMs = deadlineMs - clockMs(run);
    if (deferrals.length && remainingMs <= 0)
      return this.#changes.until(() => Boolean(this.#timerEnd));
    for (const deferral of deferrals) run.link.limitDeferral(deferral, remainingMs);

    const { ended, dropped } = this.#sleep?.record ?? {};
    const hasOutcome = ended && !dropped;
    // Code outside steps was slower in the run that has recorded the expiry.
    if (hasOutcome && ended.at <= run.replay.journal.last)
      return this.#changes.until(() => Boolean(this.#timerEnd));
    this.#cancelingTimer.abort();
    // The block has won against an outcome that is stored already, as when a worker gets a timely
    // answer after the deadline. Store this before the function acts on it.
    if (hasOutcome) await untraced(() => run.forFunction(run.dispatcher.hold(() => run.flush())));
  }

  /** Empty if an earlier run has left the block in time, and has continued after it. */
  #newDeferralsIn(failure: unknown): unknown[] {
    const { run } = this;
    const deferrals = [...errorChain(failure)].filter((each) => hasCode(each, "RETRY_LATER"));
    if (!deferrals.length || !canRecord(run)) return [];
    return run.replay.isBehind() || this.#sleep?.record?.dropped ? [] : deferrals;
  }

  async #runTimer(deadlineMs: number): Promise<void> {
    const { run } = this;
    const signal = ownSignal(this.#cancelingTimer.signal);
    const onCalled = (call: Call) => {
      this.#sleep = call;
    };
    let failure: unknown;
    try {
      await (canRecord(run)
        ? run.forFunction(sleep(run, this.name, new Date(deadlineMs), { signal, onCalled }))
        : pause(deadlineMs - clockMs(run), run.signalFor(signal)));
      failure = this.#newExpiry();
    } catch (problem) {
      failure = problem;
    }
    if (signal.aborted) return;
    this.#timerEnd = { failure };
    this.#cancelingBlock.abort(failure);
    this.#changes.notify();
  }

  #newExpiry(): TimeoutExpired {
    const expiry = new TimeoutExpired(`the timeout "${this.name}" has expired`);
    if (canRecord(this.run)) this.run.link.makeFinal(expiry); // each attempt would replay it
    return expiry;
  }
}
