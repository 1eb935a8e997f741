/** Replays the open tasks of a mailbox against new code. It runs no step, and stores nothing. */

import type { CommandClient } from "./commands.js";
import { differenceText } from "./differences.js";
import { invalidRequest, NotFound } from "./errors.js";
import type { Lease } from "./leases.js";
import type { ReplayOptions } from "./replay/machine.js";
import { RunningTask } from "./running-task.js";
import { listTasks } from "./task-search.js";
import { messageFrom } from "./wire.js";
import type { WorkFunction } from "./workers.js";

/** How the replay of a task differs from its journal. */
export interface Difference {
  task: string;
  problem: string;
  /** Whether the task would pause. If not, a worker would continue with a warning. */
  pauses: boolean;
}

/** See `Client.checkReplay`. */
export async function checkReplay(
  client: CommandClient,
  address: string,
  work: WorkFunction,
  options: ReplayOptions,
): Promise<Difference[]> {
  const ids = new Set<string>(); // all at first, because a task that changes moves to the first page
  let after: string | undefined;
  do {
    const page = await listTasks(client, address, { state: "open", after });
    for (const { id, attempt } of page.tasks) if (attempt) ids.add(id);
    after = page.next;
  } while (after);
  const differences: Difference[] = [];
  for (const id of ids) {
    try {
      const task = await openTask(client, { address: client.names.known(address), id }, options);
      const { warnings = [], mismatch } = (await task?.check(work)) ?? {};
      for (const each of mismatch ? [mismatch] : warnings)
        differences.push({ task: id, problem: differenceText(each), pauses: Boolean(mismatch) });
    } catch (failure) {
      if (!(failure instanceof NotFound)) throw failure; // otherwise it was deleted meanwhile
    }
  }
  return differences;
}

/** Undefined if the task has no journal. */
async function openTask(
  client: CommandClient,
  { address, id }: { address: string; id: string },
  options: ReplayOptions,
): Promise<RunningTask | undefined> {
  const name = id.slice(id.lastIndexOf("/") + 1);
  const { input, steps } = await client.command("TASK.GET", [address, name], {
    limit: 0,
    details: true,
  });
  if (!steps) return undefined;
  if (!input) throw invalidRequest(`\`checkReplay\` cannot read the input of task ${id}`);
  const message = messageFrom({ msg_id: 0, ...input, task: name });
  await client.received([message], address, false);
  if (message.sealError)
    throw invalidRequest(`\`checkReplay\` cannot open task ${id}: ${message.sealError}`);
  const lease = { mailAddress: address } as Lease; // without a fencing token, the broker accepts no change
  return new RunningTask(client, message, () => lease, {
    ...options,
    giveUp() {},
    isLimited: true,
  });
}
