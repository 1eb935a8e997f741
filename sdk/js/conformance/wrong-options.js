/** A wrong option of a durable call fails its task in the first attempt. habits.js runs this program. */

import assert from "node:assert/strict";
import { connect } from "mq9";

const client = await connect();
const box = await client.mailboxCreate(undefined, { retryDelayMs: [0], maxDeliver: 2 });
const other = await client.mailboxCreate();
const work = () => 1;
const mistakes = [
  (task) => task.step("pay", work, { attempts: 0 }),
  (task) => task.step("pay", work, { timeoutMs: "5s" }),
  (task) => task.step("pay", work, { retryDelayMs: "5s" }),
  (task) => task.step(work),
  (task) => task.onAbort("undo", work, { attempts: 0 }),
  (task) => task.sleep("night", "5s"),
  (task) => task.sleep(5),
  (task) => task.waitFor("packed", { timeoutMs: "5s" }),
  (task) => task.ask("?", { choices: 5 }),
  (task) => task.ask("?", { type: "truth" }),
  (task) => task.ask("?", { timeoutMs: "5s" }),
  (task) => task.approve("?", { timeoutMs: "5s" }),
  (task) => task.map("all", [1], work, { limit: 0 }),
  (task) => task.map("all", [1], work, { key: "id" }),
  (task) => task.map("all", work, [1]),
  (task) => task.asCompleted("all", [1], work, { limit: 0 }).next(),
  (task) => task.timeout("offer", "5s", work),
  (task) => task.timeout("offer", 1e12, work),
  (task) => task.timeout("offer", 5000),
  (task) => task.branch("left"),
  (task) => task.submit(other, 1, { priority: "hot" }),
  (task) => task.submit(other, 1, { tags: 5 }),
  (task) => task.call(other, 1, { ttlMs: "5s" }),
  (task) => task.send(other, 1, { priority: "hot" }),
  (task) => task.send(other, 1, { tags: 5 }),
  (task) => task.emit("text", { type: "prose" }),
];
const runs = mistakes.map(() => 0);
const worker = client.work(box, (index, task) => {
  runs[index]++;
  return mistakes[index](task);
});
for (const [index, mistake] of mistakes.entries()) {
  const task = await client.submit(box, index);
  await assert.rejects(task.result({ timeoutMs: 20_000 }), { code: "TASK_FAILED" }, `${mistake}`);
  assert.equal(runs[index], 1, `${mistake}`);
}
await worker.stop();
await client.close();
