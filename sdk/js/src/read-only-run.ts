/** A run that replays a task and does nothing new: it collects the clean-up of a task that has ended, or checks new code. */

import { missingCleanups } from "./cleanup.js";
import { Branches } from "./inspection/branches.js";
import { Run, type RunParts } from "./run.js";
import { readSnapshot } from "./snapshots.js";
import { StepStore } from "./step-store.js";
import type { TaskLink } from "./task-link.js";
import { Suspended, Waits } from "./waits.js";

/** Open a run that only reads the task `name` in the mailbox of `link`. */
export async function openReadOnlyRun(
  link: TaskLink,
  name: string,
  parts: Pick<RunParts, "strict" | "version" | "leave">,
): Promise<Run> {
  const store = new StepStore(link, name);
  let snapshot = await readSnapshot(link, name);
  // A worker can save between the two reads of an open task.
  for (let floor = -1; floor !== snapshot.floor;) {
    floor = snapshot.floor;
    await store.load();
    if (link.isCheck) snapshot = await readSnapshot(link, name);
  }
  const branches = new Branches();
  const waits = new Waits({
    lingerMs: 0,
    busyMs: () => link.client.busyMs,
    isBusy: () => missingCleanups(run).length > 0 && branches.isBusy,
    isInAHurry: async () => true,
    handOver: async () => {}, // this run only ends
    onSuspended: parts.leave,
  });
  const run: Run = new Run(link, store, { ...parts, snapshot, waits, branches });
  run.isReadOnly = true;
  run.becomeDurable();
  return run;
}

export async function endReadOnlyRun({ waits, branches, dispatcher, link }: Run): Promise<void> {
  await waits.finish(0);
  waits.isSuspended = true;
  branches.hasEnded = true;
  dispatcher.schedule();
  link.abort(new Suspended());
  link.renewSignal();
}
