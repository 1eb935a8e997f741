/** What the error of a function or a step means for its task. No IO. */

import { Mq9Error, type RetryLater, TaskFailed, TimeoutExpired } from "./errors.js";
import { describe } from "./reason.js";

const LEAVES_MAX = 10_000; // an AggregateError can contain itself

/** The class of an error can come from another copy of this package, so its code decides. */
export function hasCode<T extends Error = Mq9Error>(failure: unknown, code: string): failure is T {
  return failure instanceof Error && (failure as { code?: unknown }).code === code;
}

/** The error that stands for an AggregateError: a final one, or the longest RetryLater if there are no other errors. */
export function deciding(failure: unknown, isFinal: (failure: unknown) => boolean): unknown {
  const leaves = leavesOf(failure);
  const waits = leaves.filter((each) => hasCode<RetryLater>(each, "RETRY_LATER"));
  const longest =
    waits.length === leaves.length
      ? waits.sort((one, other) => other.delayMs - one.delayMs)[0]
      : undefined;
  return leaves.find(isFinal) ?? longest ?? failure;
}

/** The error for an error that no attempt can repair. */
export function asTaskFailed(failure: unknown): TaskFailed {
  if (hasCode<TaskFailed>(failure, "TASK_FAILED")) return failure;
  const isOwn = failure instanceof Mq9Error || failure instanceof TimeoutExpired;
  return taskFailure(isOwn ? failure.message : describe(failure), { isDeliberate: isOwn });
}

/** A failure that the client words. It is not deliberate if it quotes a foreign error. */
export function taskFailure(
  reason: string,
  { isDeliberate, state }: { isDeliberate: boolean | undefined; state?: string },
): TaskFailed {
  const failure = new TaskFailed(reason, state as TaskFailed["state"] | undefined);
  failure.isDeliberate = isDeliberate === true;
  return failure;
}

/** An error with its causes, and the members of each AggregateError. */
export function errorChain(failure: unknown): Set<unknown> {
  const chain = new Set([failure]);
  for (const each of chain) {
    if (each instanceof Error && each.cause !== undefined) chain.add(each.cause);
    if (each instanceof AggregateError) for (const member of each.errors) chain.add(member);
  }
  return chain;
}

/** Whether the code is wrong, and not its environment. `fetch` throws a TypeError with a cause. */
export function isProgrammingError(failure: unknown): boolean {
  if (!(failure instanceof Error) || failure.cause) return false;
  return [
    "TypeError",
    "ReferenceError",
    "SyntaxError",
    "RangeError",
    "AssertionError",
    "ZodError",
    "InvalidValue",
  ].includes(failure.name);
}

function leavesOf(failure: unknown): unknown[] {
  const all = [failure];
  for (const each of all) {
    if (each instanceof AggregateError && all.length < LEAVES_MAX)
      all.push(...each.errors.slice(0, LEAVES_MAX));
  }
  return all.filter((each) => !(each instanceof AggregateError));
}
