/** Helpers for tests that replay a function. They need the broker at MQ9_URL. */

import assert from "node:assert/strict";
import { after } from "node:test";
import { setTimeout } from "node:timers/promises";
import { connect } from "mq9";

export const QUIET = { warn() {}, error() {} };
export const DEADLINE = { timeoutMs: 40_000 }; // only a call that hangs reaches it
export const DAY_MS = 86_400_000;
export const client = await connect(undefined, { ...DEADLINE, logger: QUIET });
client.lingerMs = 0; // as with a backlog
after(() => client.close());

/** `work` gets the running task, and the number of its run. */
export async function start(work, options) {
  const box = await client.mailboxCreate(undefined, { retryDelayMs: [0], maxDeliver: 3 });
  let runs = 0;
  const worker = client.work(box, (_, task) => work(task, ++runs), options);
  return { box, worker, task: await client.submit(box, "go") };
}

export async function until(task, waitingCode) {
  for (
    const deadline = AbortSignal.timeout(DEADLINE.timeoutMs);
    ;
    await setTimeout(10, null, { signal: deadline })
  ) {
    const status = await task.status();
    assert.ok(!status.hasEnded, status.reason);
    if (status.waitingCode === waitingCode) return status;
  }
}

/** What the function returns in its first run and in a strict replay. */
export async function twice(work) {
  const results = [];
  const replayed = async (task, run) => {
    results.push(await work(task, run));
    await task.sleep("replay", 1);
    if (results.length < 2) throw new Error("crash");
  };
  await (await start(replayed, { strict: true })).task.result(DEADLINE);
  assert.deepEqual(results[1], results[0]);
  return results[0];
}
