/**
 * Gives a replay the numbers that its first run has seen.
 *
 * Without MQ9_EXACT_NUMBERS, some large numbers are floats. Their rounded digits can be in the names,
 * keys and inputs of recorded calls, which the right digits would run again. So the first exact
 * number sets a patch marker, and a task that has passed this point without it keeps its floats.
 */

import { wasFloat } from "./numbers.js";
import type { Run } from "./run.js";

const MARKER = "mq9 exact numbers";
const WARNING =
  "a large number is rounded, because the task has begun without MQ9_EXACT_NUMBERS or in another language";

/** A value from JSON as the function gets it. Most values need no run. */
export function asFirstSeen(value: unknown, openRun: () => Run): unknown {
  if (!hasLargeNumber(value)) return value;
  const run = openRun();
  if (run.step || run.replay.patched(run.storedName(MARKER))) return value;
  run.addWarning(undefined, "rounded", WARNING);
  return withFloats(value);
}

/** Set the marker for a value that only later runs read. */
export function markNumbers(value: unknown, run: Run): void {
  if (hasLargeNumber(value)) run.replay.patched(run.storedName(MARKER));
}

function hasLargeNumber(value: unknown): boolean {
  const pending = [value];
  for (const each of pending) {
    if (wasFloat(each)) return true;
    if (isContainer(each)) for (const item of Object.values(each)) pending.push(item);
  }
  return false;
}

function withFloats(value: unknown): unknown {
  if (wasFloat(value)) return Number(value);
  if (Array.isArray(value)) return value.map(withFloats);
  if (!isContainer(value)) return value;
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [key, withFloats(item)]));
}

/** False for bytes and files. */
function isContainer(value: unknown): value is object {
  if (typeof value !== "object" || value === null) return false;
  return Array.isArray(value) || Object.getPrototypeOf(value) === Object.prototype;
}
