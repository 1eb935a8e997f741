/**
 * Deadlines, and which failures the client retries.
 *
 * A call has one deadline. Until then, the client retries an attempt that fails because the broker cannot answer at the
 * moment (`UnavailableError`). All other errors go to the caller at once. Retries are safe: SEND has an `mq9-msg-id`, and
 * other changes have an `mq9-request-id`. A broker remembers such an id only for a limited time, so
 * `responsesLost` marks the cases in which an earlier attempt may have had an effect.
 *
 * The clock of a call stops while its link is congested: see link-watcher.ts. Its signal does not.
 */

import { type Mq9Error, RequestTimeout, UnavailableError, unavailable } from "./errors.js";
import { newToken } from "./wire.js";

export const PAUSE_FIRST_MS = 50;
export const PAUSE_MAX_MS = 2000;
const REPLY_TIME_MS_MAX = 1000; // a retry needs a tenth of the time of the call for its reply, or this much
/** After the limit of a call, a request still has this time. A slow link shows in less. */
export const GRACE_MS = 1500;
export const TIMER_MAX_MS = 2 ** 31 - 1; // a longer timer fires at once

/** The connection ended before the response arrived. The broker may have executed the request. */
export class ResponseLost extends UnavailableError {}

/** The server has sent an error and closed the connection, perhaps because of this request. */
export class LinkRejected extends ResponseLost {}

/** The client is closed or has stopped reconnecting. A retry cannot succeed. */
export class Closed extends UnavailableError {
  override readonly retryable = false;
}

/** The pauses between attempts: random, between a tenth of a step and the whole step. The steps double. */
export class Backoff {
  #stepMs = PAUSE_FIRST_MS;

  constructor(private readonly random: () => number = Math.random) {}

  next(): number {
    const pauseMs = this.#stepMs * (0.1 + 0.9 * this.random());
    this.#stepMs = Math.min(this.#stepMs * 2, PAUSE_MAX_MS);
    return pauseMs;
  }
}

/** Something that happens, and that others can wait for. */
export class Event {
  isSet = false;
  readonly #waiting = new Set<() => void>();

  /** With `count`, wakes only so many callers of `wait`: those that have waited longest. */
  set(count = Number.POSITIVE_INFINITY): void {
    this.isSet = true;
    for (const wake of this.#waiting) {
      if (count-- <= 0) return;
      wake();
    }
  }

  clear(): void {
    this.isSet = false;
  }

  /** Returns when the event is set, or after `timeoutMs`. */
  wait(timeoutMs?: number, options?: { keepsAlive: false }): Promise<void> {
    if (this.isSet) return Promise.resolve();
    return new Promise<void>((resolve) => {
      const wake = () => {
        clearTimeout(timer);
        this.#waiting.delete(wake);
        resolve();
      };
      const timer = timeoutMs === undefined ? undefined : setTimeout(wake, timeoutMs);
      if (options) (timer as { unref?(): void } | undefined)?.unref?.();
      this.#waiting.add(wake);
    });
  }
}

/** What every call accepts. */
export interface CallOptions {
  /** The deadline, without the time that a slow link takes. The default is that of the client. */
  timeoutMs?: number;
  /** Cancels the call, which then rejects with the reason of the signal. */
  signal?: AbortSignal;
}

/**
 * The options for the requests of a call whose limit ends at `endMs`, by `performance.now`. Each
 * request reads its deadline when it begins: `usualMs`, unless the limit is nearer.
 */
export function callUntil(endMs: number, usualMs: number, signal?: AbortSignal): CallOptions {
  return {
    signal,
    get timeoutMs() {
      return Math.min(usualMs, timeLeftMs(endMs) + GRACE_MS);
    },
  };
}

/** The whole milliseconds until `endMs`, or 0. */
export function timeLeftMs(endMs: number): number {
  return Math.max(0, Math.ceil(endMs - performance.now()));
}

/**
 * For how long the waiting calls of a client have been failing at their limits. The state of the
 * connection does not show that a broker refuses requests, or loses each new link.
 */
export class Outage {
  #firstMs = Number.NEGATIVE_INFINITY;
  #lastMs = Number.NEGATIVE_INFINITY;

  /**
   * Takes the failure of a call with this start, and returns the age of the outage. That has ended
   * if no call has failed in the `gapMs` before the start.
   */
  onFailure(startMs: number, gapMs: number): number {
    const nowMs = performance.now();
    if (startMs - this.#lastMs >= gapMs) this.#firstMs = nowMs;
    this.#lastMs = nowMs;
    return nowMs - this.#firstMs + GRACE_MS;
  }
}

/** Knows for how long the links of a client have been congested so far. */
interface Congestion {
  readonly congestedMs: number;
}

/** The attempts of one call. */
export class Attempts {
  /** The number of attempts that were sent and got no response. */
  responsesLost = 0;
  /** The latest attempt may have ended the connection. */
  isSuspect = false;
  /** The end of the reply subject. It is the same for all attempts, so that the broker recognizes a repeated FETCH. */
  readonly token = newToken();
  /** The caller gets these errors at once. */
  final: typeof UnavailableError = Closed;
  readonly #startMs = performance.now();
  readonly #congestedAtStartMs: number;
  #isRetry = false;
  #blockedBy?: () => string | undefined;
  #deadline?: ReturnType<typeof setTimeout>;
  #lastFailure?: UnavailableError;
  #interruption?: { reason: unknown }; // the deadline or the cancellation, whichever was first
  #endWait?: (reason: unknown) => void;

  constructor(
    readonly timeoutMs: number,
    private readonly congestion: Congestion,
    readonly signal?: AbortSignal,
  ) {
    this.#congestedAtStartMs = congestion.congestedMs;
  }

  /** The time that counts against the deadline. */
  get ageMs(): number {
    const congestedMs = this.congestion.congestedMs - this.#congestedAtStartMs;
    return performance.now() - this.#startMs - congestedMs;
  }

  /**
   * How long the broker may keep the next attempt of a request that waits for up to `waitMs`. After
   * a failed attempt, that is the rest of this time, so that the reply meets the deadline.
   */
  restOfWaitMs(waitMs: number): number {
    if (!this.#isRetry || !waitMs) return waitMs;
    return Math.max(Math.min(Math.round(waitMs - this.ageMs), waitMs), 1);
  }

  /** Record why the current attempt cannot be sent yet. Without a reason, it can. */
  setBlocked(reason?: () => string | undefined): void {
    this.#blockedBy = reason;
  }

  /** A promise that `start` settles, unless the deadline or a cancellation is earlier. A call waits for one thing at a time. */
  wait<T>(
    start: (resolve: (value: T) => void, reject: (reason: unknown) => void) => void,
  ): Promise<T> {
    return new Promise((resolve, reject) => {
      this.#endWait = reject;
      start(resolve, reject);
      if (this.#interruption) reject(this.#interruption.reason);
    });
  }

  #interrupt(reason: unknown): void {
    this.#interruption ??= { reason };
    this.#endWait?.(reason);
  }

  /**
   * The decoded reply of the first successful attempt. Throws an error of `attempt` or `decode` unless a retry may help. At the
   * deadline, throws TIMEOUT if the client waited for a response, otherwise the error that prevented the request.
   */
  async run<T>(attempt: () => Promise<Uint8Array>, decode: (reply: Uint8Array) => T): Promise<T> {
    this.signal?.throwIfAborted();
    const onAbort = () => this.#interrupt(this.signal?.reason);
    this.signal?.addEventListener("abort", onAbort);
    this.#setDeadline(this.timeoutMs);
    let pause: ReturnType<typeof setTimeout> | undefined;
    try {
      for (const backoff = new Backoff(); ;) {
        this.#lastFailure = undefined;
        try {
          return decode(await attempt());
        } catch (failure) {
          this.#lastFailure = this.#checkRetry(failure);
          this.#isRetry = true;
        }
        await this.wait<void>((resolve) => {
          pause = setTimeout(resolve, backoff.next());
        });
        // The reply would be late, and TIMEOUT would hide why the attempts have failed.
        const isLate =
          this.timeoutMs - this.ageMs < Math.min(this.timeoutMs / 10, REPLY_TIME_MS_MAX);
        if (isLate && !(this.#lastFailure instanceof ResponseLost)) await this.wait(() => {});
      }
    } finally {
      clearTimeout(this.#deadline);
      clearTimeout(pause);
      this.signal?.removeEventListener("abort", onAbort);
    }
  }

  /** Wait for work that goes on after the deadline. Throws as `run` does. */
  async follow<T>(work: Promise<T>): Promise<T> {
    this.#setDeadline(this.timeoutMs);
    try {
      return await this.wait<T>((resolve, reject) => work.then(resolve, reject));
    } finally {
      clearTimeout(this.#deadline);
    }
  }

  /** When the timer fires, the deadline moves by the time of congestion since it was set. */
  #setDeadline(delayMs: number): void {
    const congestedBeforeMs = this.congestion.congestedMs;
    const onTimer = () => {
      const extensionMs = this.congestion.congestedMs - congestedBeforeMs;
      if (extensionMs) this.#setDeadline(extensionMs);
      else this.#interrupt(this.#deadlineError());
    };
    this.#deadline = setTimeout(onTimer, Math.min(delayMs, TIMER_MAX_MS));
  }

  /** An attempt has failed. Returns its error if a retry may help, and throws it otherwise. */
  #checkRetry(failure: unknown): UnavailableError {
    this.isSuspect = failure instanceof LinkRejected;
    const isLostByBroker = String(failure).includes("it is not known whether");
    if (failure instanceof ResponseLost || isLostByBroker) this.responsesLost += 1;
    const isFinal = !(failure instanceof UnavailableError) || failure instanceof this.final;
    if (isFinal || failure === this.#deadlineReached) throw failure;
    return failure;
  }

  #deadlineReached?: Mq9Error;

  #deadlineError(): Mq9Error {
    const obstacle = this.#blockedBy?.();
    if (obstacle) {
      this.#deadlineReached = unavailable(obstacle);
    } else if (!this.#lastFailure || this.#lastFailure instanceof ResponseLost) {
      this.#deadlineReached = new RequestTimeout(
        "TIMEOUT",
        `no reply within ${this.timeoutMs / 1000} s`,
      );
    } else {
      this.#deadlineReached = this.#lastFailure;
    }
    return this.#deadlineReached;
  }
}
