/** Describes how a replay differs from its journal, and pauses the task. */

import { shortReason } from "./reason.js";
import {
  differingArguments,
  type Mismatch,
  type MismatchCode,
  type Topic,
  WHOLE_INPUT,
} from "./replay/calls.js";
import type { TaskLink } from "./task-link.js";
import { Suspended } from "./waits.js";

const REASONS: Record<MismatchCode, string> = {
  added: "the function makes another call than in an earlier run",
  missing: "the function no longer makes a recorded call",
  changed: "the input of a call has changed",
  ambiguous: "calls with one name cannot be told apart: use `task.map`, or give each a `key`",
  taken: "a call has got an outcome that fits a later call better: their order has changed",
  shuffled: "the order of items has changed: use `task.map`",
  renamed: "a recorded step would run again under another name: restore its name",
  canceled: "the function cancels other calls than in an earlier run",
  patch: "the task has passed a patch marker that this code does not have",
  timing:
    "a call has another input, and follows another outcome: " +
    "if I/O outside steps decides a race, move it into a step",
  loser:
    "an earlier `waitFor` is open, and gets the next signal: " +
    "if it has lost a race, abort it, or use `timeoutMs`",
  raised: "the function throws before it has reached the end of its journal",
  type: "the function cannot use a stored value",
  unused: "the agent no longer makes a call that has a question or a result",
  items: "the items of a fan-out have changed: get them from a step, or give them a stable `key`",
};
// Both decisions are irreversible, and only a person can know which one is right.
const ADVICE =
  ". Roll back the change, or decide: `accept` the recorded outcome if this is the same call, and" +
  " `run` the call only if it is another one. A decision also holds for the items of the same" +
  " fan-out that differ in the same arguments";

function reasonOf({ code, detail }: Mismatch): string {
  return detail ? `${REASONS[code]}: ${detail}` : REASONS[code];
}

function callText({ kind, name }: Topic): string {
  return `${kind} ${JSON.stringify(name)}`;
}

/**
 * Describes the actual call, for example: step "pay" at shop.js:12, which differs in `input.token`
 */
function actualText({ actual, expected, token }: Mismatch): string {
  if (!actual) return "";
  const names = expected && token ? differingArguments(actual, expected) : [];
  const shown = names.map((name) => (name === WHOLE_INPUT ? "its input" : `\`${name}\``));
  const site = actual.site && ` at ${actual.site}`;
  const differences = shown.length ? `, which differs in ${shown.join(", ")}` : "";
  return callText(actual) + site + differences;
}

/** One line without values, so that a timestamp in an input gives the same text in each run. */
export function differenceText(mismatch: Mismatch): string {
  const { expected, actual } = mismatch;
  const recorded = expected && `recorded: ${callText(expected.began)}`;
  const now = actual && `now: ${actualText(mismatch)}`;
  return shortReason([reasonOf(mismatch), recorded, now].filter(Boolean).join("; "));
}

/** Throws the error of `Run.endAttempt`. */
export async function pauseTask(link: TaskLink, mismatch: Mismatch): Promise<void> {
  if (link.endedBy) {
    link.abort(new Suspended());
    throw link.endedBy; // a pause would wait for another version, and not for a key or a broker
  }
  const { expected, token } = mismatch;
  link.client.logger.error(
    `the task of message ${link.current.msgId} of ${link.address} is paused: ${differenceText(mismatch)}`,
  );
  const pause = {
    reason: shortReason(reasonOf(mismatch) + (token && ADVICE)),
    expected: expected ? callText(expected.began) : "no call",
    actual: shortReason(actualText(mismatch)) || "no call",
    call: token || undefined,
  };
  // The detail of these differences is the text of an error.
  const raised = mismatch.code === "raised" || mismatch.code === "type";
  await link.sendUpdate({ pause, raised: raised && Boolean(mismatch.detail) });
}
