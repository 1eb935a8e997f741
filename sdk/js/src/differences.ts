/** Describes how a replay differs from its journal, and pauses the task. */

import { RetryLater } from "./errors.js";
import { shortReason } from "./reason.js";
import type { Began } from "./replay/journal.js";
import type { Call, Mismatch, MismatchCode } from "./replay/matching.js";
import type { TaskLink } from "./task-link.js";

const RETRY_MS = 60_000; // if the broker cannot pause
const REASONS: Record<MismatchCode, string> = {
  added: "the function makes another call than in an earlier run",
  missing: "the function no longer makes a recorded call",
  changed: "the input of a call has changed",
  ambiguous: "concurrent calls cannot be told apart: give each its own name, `input` or `key`",
  taken:
    "another call has taken the outcome of this one: the order or the inputs of calls have changed",
  canceled: "the function cancels other calls than in an earlier run",
  patch: "the task has passed a patch marker that this code does not have",
  timing:
    "a call has another input, and follows another outcome: if I/O outside steps decides a race, move it into a step",
  loser:
    "an earlier `waitFor` is open, and gets the next signal: if it has lost a race, abort it, or use `timeoutMs`",
  raised: "the function throws before it has reached the end of its journal",
};

/** The field `pause` of a TASK.UPDATE. */
function pauseFields({
  code,
  detail,
  expected,
  actual,
}: Mismatch): Record<"reason" | "expected" | "actual", string> {
  return {
    reason: shortReason(detail ? `${REASONS[code]}: ${detail}` : REASONS[code]),
    expected: callText(expected?.began),
    actual: callText(actual),
  };
}

function callText(call?: Began | Call): string {
  return call ? `${call.kind} ${JSON.stringify(call.name)} with the key ${call.key}` : "no call";
}

/** Without the keys, so that a timestamp in an input gives the same text in each run. */
export function differenceText(mismatch: Mismatch): string {
  const calls = Object.entries({ recorded: mismatch.expected?.began, now: mismatch.actual });
  const named = calls.flatMap(([when, call]) =>
    call ? `${when}: ${call.kind} ${JSON.stringify(call.name)}` : [],
  );
  return shortReason([pauseFields(mismatch).reason, ...named].join("; "));
}

/** Throws RetryLater if the broker is too old. */
export async function pauseTask(link: TaskLink, mismatch: Mismatch): Promise<void> {
  link.client.logger.error(
    `the task of message ${link.current.msgId} of ${link.address} is paused: ${differenceText(mismatch)}`,
  );
  const reply = await link.sendUpdate({ pause: pauseFields(mismatch) });
  if (!reply.journal) throw new RetryLater(RETRY_MS, differenceText(mismatch));
}
