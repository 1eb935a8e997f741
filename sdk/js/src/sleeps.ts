/** A sleep of a task: its row fixes the end, so each run waits for the same time. */

import { invalidRequest } from "./errors.js";
import { checkName, newRow } from "./history.js";
import { DELAY_MS_MAX } from "./limits.js";
import type { Run } from "./run.js";
import { momentS, wholeMs } from "./times.js";

const CLOCK_ERROR_MS = 2000; // between two workers

/** See `RunningTask.sleep`. */
export async function sleep(run: Run, name: string, when: number | Date, signal?: AbortSignal): Promise<void> {
  checkName(name, "sleep");
  const isTime = when instanceof Date;
  if (!isTime && typeof when !== "number") throw invalidRequest("`sleep` needs a name, and then milliseconds or a Date");
  const nowMs = Date.now();
  const endMs = isTime ? Math.round(momentS("the end of a sleep", when) * 1000) : nowMs + (wholeMs(when) ?? 0);
  if (endMs - nowMs > DELAY_MS_MAX) {
    throw invalidRequest("a sleep can last 365 days: sleep several times for more, and pass a point in time as a Date");
  }
  run.beginWait("sleep");
  run.becomeDurable();
  const call = run.history.call("sleep", name);
  let row = await run.find("sleep", call);
  if (!row) {
    await run.beginNewWork();
    row = newRow("sleep", call, { value: run.link.seal && { end_ms: endMs } });
    await run.record(row, isTime ? { atMs: endMs } : { delayMs: endMs - nowMs });
  }
  let { dueMs } = row;
  if (run.link.seal) {
    // The broker must not be able to shorten the sleep.
    const remainingMs = (await run.value(row)).end_ms - Date.now();
    dueMs = Math.max(dueMs, run.store.nowMs() + remainingMs - CLOCK_ERROR_MS);
  }
  await run.sleepUntil(call.name, dueMs, signal);
}
