/**
 * The time limit of an attempt. docs/build/tasks.md has the rules.
 *
 * The broker enforces the limit, and names it in a header of the message. The client counts it from the arrival of the message:
 *
 *     workers.ts    aborts the function at the limit, and reports nothing for it
 *     inflight.ts   fetches only for free workers once it has seen a limit, because time in the buffer would count too
 */

import type { Message } from "./message.js";
import { ATTEMPT_TIMEOUT, header } from "./wire.js";

const RATE_LIMIT = "mq9-rate-limit";
/** The broker counts from the delivery, so its limit ends up to this time before that of the client. */
export const EARLIER_S = 1;

/** How long this attempt may take; infinite without a limit. */
export function timeLimitS(message: Message): number {
  const limitS = Number(header(message.headers, ATTEMPT_TIMEOUT)); // a message that an earlier release has stored can have any text
  return limitS > 0 ? limitS : Number.POSITIVE_INFINITY;
}

/** Whether a message has a time limit, or a rate limit: messages that collect in a buffer would start together. */
export function mustNotWait(message: Message): boolean {
  return Number.isFinite(timeLimitS(message)) || header(message.headers, RATE_LIMIT) !== undefined;
}
