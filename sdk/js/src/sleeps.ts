/** A sleep of a task: its row fixes the end, so each run waits for the same time. */

import { invalidRequest } from "./errors.js";
import { checkName } from "./history.js";
import { DELAY_MS_MAX } from "./limits.js";
import type { Call } from "./replay/calls.js";
import { recordOf } from "./replay/calls.js";
import { newRow, type Row } from "./replay/journal.js";
import type { Run } from "./run.js";
import { momentS, wholeMs } from "./times.js";
import { WaitTrace } from "./tracing/task-spans.js";

const CLOCK_ERROR_MS = 2000; // between two workers

interface SleepOptions {
  signal?: AbortSignal;
  /** Called when the sleep has made its call. Only the timer of a timeout has this hook. */
  onCalled?(call: Call): void;
}

/** See `RunningTask.sleep`. */
export async function sleep(
  run: Run,
  name: string,
  when: number | Date,
  options: SleepOptions,
): Promise<void> {
  checkName(name, "sleep");
  const isTime = when instanceof Date;
  if (!isTime && typeof when !== "number")
    throw invalidRequest("`sleep` needs a name, and then milliseconds or a Date");
  const nowMs = Date.now();
  const endMs = isTime
    ? Math.round(momentS("the end of a sleep", when) * 1000)
    : nowMs + (wholeMs(when) ?? 0);
  if (endMs - nowMs > DELAY_MS_MAX) {
    throw invalidRequest(
      "a sleep can last 365 days: sleep several times for more, and pass a point in time as a Date",
    );
  }
  run.beginWait("sleep");
  run.becomeDurable();
  const { onCalled } = options;
  const signal = run.signalFor(options.signal);
  const duration = !isTime && {
    args: run.argumentDigests({ delay_ms: when }),
    captured: run.digest(String(when)),
  };
  const trace = onCalled ? undefined : WaitTrace.begin(run, "sleep", name);
  let dueMs = 0;
  return run.perform(
    { ...run.describe("sleep", name), ...duration },
    {
      signal,
      onCalled,
      async look(call) {
        const { began, rows } = recordOf(call);
        if (!rows.length) {
          const row = newRow("sleep", began, { value: run.link.seal && { end_ms: endMs } });
          await run.write(call, row, isTime ? { atMs: endMs } : { delayMs: endMs - nowMs });
        }
        dueMs = await dueMsOf(run, rows[0] as Row);
        return dueMs;
      },
      async execute(call) {
        if (run.isReadOnly && !recordOf(call).isByName) await run.halt();
        if (run.link.isDeliveryPaused && !onCalled)
          await run.yieldToDeliveryPause(call.name, dueMs, signal);
        const isDue = dueMs <= run.store.nowMs();
        if (!isDue && onCalled) await run.waitForDeadline(call.name, dueMs, signal);
        else if (!isDue) await run.sleepUntil(call.name, dueMs, signal);
        await run.end(call, newRow("calls"));
        trace?.onRecorded(call);
      },
      async outcome() {},
    },
  );
}

/** The broker must not be able to shorten the sleep of a sealed task. */
async function dueMsOf(run: Run, row: Row): Promise<number> {
  if (!run.link.seal) return row.dueMs;
  const remainingMs = (await run.value(row)).end_ms - Date.now();
  return Math.max(row.dueMs, run.store.nowMs() + remainingMs - CLOCK_ERROR_MS);
}
