/** Durations and points in time as programs write them, and as requests contain them. No IO. */

import { invalidRequest } from "./errors.js";

export const MOMENT_MS_MIN = 1e12; // the year 2001: a smaller number is a duration, or seconds since 1970

/** A point in time. A number is milliseconds since 1970. */
export type Moment = Date | number;

/** When something is due: exactly one of the two fields. */
export interface DueOptions {
  /** The delay from now on. */
  delayMs?: number;
  at?: Moment;
}

/** A duration for a request: a negative one would be rounded to 0, which often means `never`. */
export function toSeconds(durationMs: number | undefined): number | undefined {
  const whole = wholeMs(durationMs);
  return whole === undefined ? undefined : whole / 1000;
}

/** A duration in whole milliseconds. Every duration above 0 is at least 1 ms. */
export function wholeMs(durationMs: number | undefined): number | undefined {
  if (durationMs === undefined) return undefined;
  if (!(durationMs >= 0)) throw invalidRequest(`${durationMs} ms is not a duration`);
  return Math.round(durationMs) || Number(durationMs > 0);
}

/** A point in time in seconds since 1970. Throws INVALID_REQUEST, with `name` in its text. */
export function momentS(name: string, moment: Moment): number {
  const timeMs = moment instanceof Date ? moment.getTime() : moment;
  if (!Number.isFinite(timeMs) || timeMs < MOMENT_MS_MIN) {
    throw invalidRequest(
      `${name} must be a Date after the year 2001, or milliseconds since 1970; it is ${moment}`,
    );
  }
  return timeMs / 1000;
}

/** The field of a request that says when something is due. */
export function dueFields({ delayMs, at }: DueOptions): object {
  if ((delayMs === undefined) === (at === undefined))
    throw invalidRequest("pass exactly one of `delayMs` and `at`");
  return at === undefined ? { delay: toSeconds(delayMs) } : { at: momentS("at", at) };
}

/** The seconds of a reply in whole milliseconds; 0 if the reply has none. */
export function fromSeconds(seconds: number | undefined): number {
  return Math.round((seconds ?? 0) * 1000);
}
