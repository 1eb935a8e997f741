/**
 * Finds the places where a function has left the contract of replay. No IO.
 *
 * A *notice* is a `warning` row that names a call and its safe form. Unlike a mismatch, it changes
 * no outcome and pauses no worker, not even a strict one.
 */

import { type Call, recordOf } from "./calls.js";
import { hasError } from "./retries.js";

// A function may catch a final error and go on, so only this many runs without a call report it.
const IDLE_RUNS = 5;

/** A notice about the call with this stored name. The text has no value of the program. */
export interface Notice {
  name: string;
  code: "reaction" | "kept error" | "reused key" | "untyped answer" | "dropped call";
  text: string;
}

/** Reports the first call that has followed an error or a cancellation which runs `again`. */
export function reactionNotice(calls: Call[], again: Call[]): Notice | undefined {
  // The end of a sleep stays in the journal, so a timeout cancels its block in the next run too.
  const sleeps = calls.filter(({ kind }) => kind === "sleep");
  const expiries = new Set(sleeps.map(({ record }) => record?.ended?.at));
  const isTakenBack = (call: Call) => {
    const { dropped } = recordOf(call);
    return dropped ? !call.isDecision && !expiries.has(dropped.after) : hasRepeatableError(call);
  };
  const takenBack = new Set(again.filter(isTakenBack));
  for (const { kind, name, reactsTo } of calls.filter(isOfProgram)) {
    const failed = reactsTo.find((each) => takenBack.has(each));
    if (!failed) continue;
    const text =
      `${kind} "${name}" has followed an error or a cancellation of "${failed.name}", which ` +
      "a retry takes back: give the failing step `attempts`, or clean up with `onAbort`";
    return { name, code: "reaction", text };
  }
  return undefined;
}

/**
 * Reports the last error that RetryLater does not repeat, if the run has only replayed. If that
 * error is the reason for the delay, each further run ends in the same way.
 */
export function keptErrorNotice(
  calls: Call[],
  again: Set<Call>,
  lastRecorded: number,
  isIdle: boolean,
): Notice | undefined {
  const ownCalls = calls.filter(isOfProgram);
  if (ownCalls.some(({ record }) => (record?.ended?.at ?? 0) > lastRecorded)) return undefined;
  // If the next run repeats a call, it can end in another way.
  if ([...again].some(hasRepeatableError)) return undefined;
  const kept = ownCalls.findLast(hasRepeatableError);
  if (!kept) {
    const notice = finalErrorNotice(ownCalls.filter((call) => again.has(call)));
    return !notice && isIdle ? idleNotice(ownCalls) : notice;
  }
  const text =
    `RetryLater does not repeat ${kept.kind} "${kept.name}", because a later call has ` +
    "succeeded: to repeat it, throw `new RetryLater(delayMs, error)`";
  return { name: kept.name, code: "kept error", text };
}

/** Whether this run has only replayed, and several before it have made no new call. */
export function isLongIdle(calls: Call[], lastRecorded: number, attempt: number): boolean {
  if (calls.some(({ record }) => (record?.ended?.at ?? 0) > lastRecorded)) return false;
  return calls.every(({ record }) => !record || attempt - record.attempt >= IDLE_RUNS);
}

/** Reports the error of a framework's agent that each further run replays. */
export function keptAgentNotice(agent: Call): Notice {
  const text =
    "the failed agent does not run again, because a later call has succeeded: unless that was " +
    "its fallback, throw an error that has the agent's error as its cause";
  return { name: agent.name, code: "kept error", text };
}

/** Reports the last final error of a step or a subtask, whatever has followed it. */
function idleNotice(calls: Call[]): Notice | undefined {
  const failed = calls.findLast(
    (call) => ["step", "result"].includes(call.kind) && !call.isDecision && hasError(call),
  );
  if (!failed) return undefined;
  const text =
    `RetryLater does not repeat "${failed.name}", because its failure is final: to try again, ` +
    "call it in a loop";
  return { name: failed.name, code: "kept error", text };
}

/** Reports the last step that RetryLater asks for in vain. All these errors are final. */
function finalErrorNotice(again: Call[]): Notice | undefined {
  const step = again.findLast((call) => call.kind === "step" && !call.isDecision && hasError(call));
  if (!step) return undefined;
  const text =
    `RetryLater does not repeat step "${step.name}", because its TaskFailed is final: to repeat ` +
    "it, throw RetryLater inside the step, or give it more `attempts`";
  return { name: step.name, code: "kept error", text };
}

/** Reports that the function has returned without ever awaiting one of these open calls. */
export function droppedCallNotice(open: Call[]): Notice {
  const calls = open.slice(0, 3).map(({ kind, name }) => `; ${kind} "${name}" is open`);
  const text =
    "a durable call was never awaited, and its promise is true in a condition: " +
    `add \`await\`${calls.join("")}`;
  return { name: open[0]?.name ?? "call", code: "dropped call", text };
}

/** Remembers the input with which each explicit key has succeeded in this run. */
export class UsedKeys {
  readonly #inputs = new Map<string, string>(); // their digests, by idempotency key

  /** Reports a step that shares its key with a successful one, but has another input. */
  onOutcome(call: Call, stepKey: string): Notice | undefined {
    if (recordOf(call).isSaved || !isOfProgram(call)) return undefined;
    const known = this.#inputs.get(stepKey);
    if (known === undefined && !hasError(call)) this.#inputs.set(stepKey, call.plain);
    if (known === undefined || known === call.plain) return undefined;
    const text =
      `step "${call.name}" reuses a \`key\` with another input, so both calls have one ` +
      "idempotency key: give each call its own key, or none";
    return { name: call.name, code: "reused key", text };
  }
}

/** Whether a call has a record, and comes from neither an adapter nor a fan-out's coordinator. */
function isOfProgram({ record, optional, isDecision, keyed }: Call): boolean {
  return Boolean(record) && !optional && !(isDecision && keyed);
}

/** Whether a call has an error that a further attempt can take back, without an operator. */
function hasRepeatableError(call: Call): boolean {
  return hasError(call) && !call.isDecision && !call.record?.ended?.final;
}
