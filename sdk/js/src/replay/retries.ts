/**
 * Decides which errors and cancellations run again after an attempt has failed. No IO.
 *
 * A recorded error normally replays, so that `catch` takes the same path in each run. An error that
 * has ended the attempt must not, or each retry would fail in the same way. So an error is *final*
 * only if a later call has succeeded: the function may have refunded the order. Others are *void*.
 */

import type { Call } from "./calls.js";

/** What a run has received from its calls. */
export interface Outcomes {
  /** All, in their order. */
  calls: Call[];
  delivered: Set<Call>;
  /** The failed and canceled ones, each with the number of calls before its failure. */
  failures: Map<Call, number>;
}

export function hasError({ record }: Call): boolean {
  return Boolean(!record?.dropped && record?.ended?.error);
}

/**
 * The failed and canceled calls after which nothing has succeeded.
 *
 * `causes` are those whose errors are in the chain of the error that has ended the attempt.
 */
export function unhandledFailures(outcomes: Outcomes, causes: Set<Call>, defers: boolean): Call[] {
  const { calls, delivered, failures } = outcomes;
  const failed = [...failures.keys()];
  // A fallback that submits a subtask has failed if the subtask has.
  const failedSubtasks = new Set(
    failed.filter((each) => each.kind === "result" && hasError(each)).map((each) => each.name),
  );
  const handled = new Set<Call>();
  let lastSuccess = -1;
  let lastJoin = -1;
  for (const [number, call] of [...calls.entries()].reverse()) {
    const isInVain = call.kind === "subtask" && failedSubtasks.has(call.name);
    // Before RetryLater, a sleep, a recorded value or a clean-up is no fallback.
    const isBackoff = defers && (call.kind === "sleep" || call.kind === "cleanup" || call.isValue);
    const hasSucceeded = delivered.has(call) && !(hasError(call) || isInVain || isBackoff);
    if (hasSucceeded) lastSuccess = Math.max(lastSuccess, number);
    if (hasSucceeded || handled.has(call)) {
      for (const earlier of call.reactsTo) handled.add(earlier);
      if (call.joins) lastJoin = Math.max(lastJoin, number);
    } else if (hasActed(call)) {
      // Another branch has ended the attempt before this fallback got its outcome.
      for (const earlier of call.reactsTo) if (!causes.has(earlier)) handled.add(earlier);
    }
  }

  const isHandled = (call: Call) => {
    const callsBefore = failures.get(call) as number;
    // The function has continued after a cancellation.
    if (!causes.has(call) && !hasError(call)) return callsBefore < calls.length;
    if (causes.size && !causes.has(call)) return handled.has(call) || callsBefore <= lastSuccess;
    return handled.has(call) || callsBefore <= lastJoin;
  };
  return failed.filter((call) => !isHandled(call));
}

/** Whether a step has a result or a subtask runs, even if the function has received nothing. */
function hasActed(call: Call): boolean {
  const { kind, isDecision, record } = call;
  if (kind === "result") return !hasError(call);
  return kind === "step" && !isDecision && Boolean(record?.ended && !record.ended.error);
}

/**
 * The calls that `RetryLater` repeats, whatever the function has done after them: those that its
 * `cause` names. Repeating the others could pay by card after a fallback has paid by wallet.
 */
export function deferredFailures({ failures }: Outcomes, causes: Set<Call>): Call[] {
  return [...failures.keys()].filter((each) => causes.has(each));
}

/** An error cancels the other branches of its group. If it runs again, so must they. */
export function canceledSiblings({ failures }: Outcomes, voided: Call[]): Call[] {
  const first = voided
    .filter(hasError)
    .reduce((at, { record }) => Math.min(at, record?.ended?.at ?? at), Number.POSITIVE_INFINITY);
  return [...failures.keys()].filter(
    ({ record }) => record?.dropped && record.dropped.after >= first,
  );
}
