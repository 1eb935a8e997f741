/** Reports the abort signals of the program that cannot fire, because their task is suspended. */

import type { Run } from "../run.js";
import type { Wait } from "../waits.js";
import { programSignalsIn } from "./signals.js";

const WARNING =
  "the task is suspended, so the `signal` of a wait cannot fire: " +
  "if it is a timeout, use `task.timeout(name, ms, work)`";

/**
 * Report native timeouts before a suspension. A signal that several waits share ends a race, and is
 * no timeout.
 */
export function reportNativeTimeouts(run: Run, waits: Wait[]): void {
  const waitCounts = new Map<AbortSignal, number>();
  for (const signal of waits.flatMap((wait) => programSignalsIn(wait.signal)))
    waitCounts.set(signal, (waitCounts.get(signal) ?? 0) + 1);
  if ([...waitCounts.values()].includes(1)) run.addWarning("warning", "timeout", WARNING);
}
