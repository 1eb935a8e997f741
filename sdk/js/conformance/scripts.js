/** Cancellation, late values and the crash report of simulations. habits.js runs them. */

import assert from "node:assert/strict";
import { After, InOrder, simulate, simulateCrashes, TaskFailed } from "mq9";

const DAY_MS = 86_400_000;
const afterDays = (days, value) => new After(days * DAY_MS, value);

// A cancellation at each kind of call starts nothing further, and runs the compensation.
async function trip(_, task) {
  await task.onAbort("refund", () => "refunded");
  await task.step("pay", () => "paid");
  await task.sleep("cool off", DAY_MS);
  await task.waitFor("visa");
  await task.approve("Book?", { name: "approval" });
  await task
    .call("Air Line@eu", "Paris", { name: "flight" })
    .catch(() => task.step("train", () => 1));
  await task.step("mail", () => "sent");
}
const world = {
  signals: { visa: afterDays(2) },
  answers: { approval: true },
  subtasks: { "Air Line@eu": 1 },
};
for (const cancelAt of ["pay", "cool off", "visa", "approval", "Book?", "flight", "Air Line@eu"]) {
  const { state, steps } = await simulate(trip, "", { ...world, cancelAt });
  assert.deepEqual(
    [state, steps.map(({ name }) => name)],
    ["canceled", ["pay", "refund"]],
    cancelAt,
  );
}
await assert.rejects(
  simulate(trip, "", { ...world, cancelAt: "typo" }),
  /has not reached cancelAt/,
);

// A late value counts only before its deadline.
async function resultAndDays(work, script) {
  const { result, elapsedMs } = await simulate((_, task) => work(task), "", script);
  return [result, Math.round(elapsedMs / DAY_MS)];
}
const timeoutMs = 3 * DAY_MS;
const within = (task, work) => task.timeout("limit", timeoutMs, work).catch(() => false);
const waits = [
  ["answers", (task) => task.approve("x", { timeoutMs })],
  ["answers", (task) => within(task, () => task.approve("x"))],
  ["signals", (task) => task.waitFor("x", { timeoutMs, default: false })],
  ["subtasks", (task) => within(task, () => task.call("x", ""))],
];
for (const [option, work] of waits) {
  assert.deepEqual(await resultAndDays(work, { [option]: { x: afterDays(2) } }), [true, 2]);
  assert.deepEqual(await resultAndDays(work, { [option]: { x: afterDays(4) } }), [false, 3]);
}

// The time also passes for a parent that stays in its worker.
for (const work of [
  (task) => task.call("x", ""),
  (task) => task.step("inside", () => task.call("x", "")),
  async (task) => task.relay(await task.submit("x", "")),
])
  assert.deepEqual(await resultAndDays(work, { subtasks: { x: afterDays(2) } }), [true, 2]);

// Another wait does not restart the time of an answer, or use up the next one.
const reminded = async (task) => {
  const [first] = await Promise.all([task.approve("x"), task.sleep("reminder", DAY_MS)]);
  return [first, await task.approve("x")];
};
const answers = { x: new InOrder(afterDays(2, false), true) };
assert.deepEqual(await resultAndDays(reminded, { answers }), [[false, true], 2]);
await assert.rejects(
  resultAndDays(reminded, { answers: { x: new InOrder(true) } }),
  /needs value 2/,
);

const quotes = async (task) => {
  const ended = [];
  const ask = (name) => task.call(name, "").catch(() => "none");
  for await (const [, quote] of task.asCompleted("quotes", ["a", "b"], ask)) ended.push(quote);
  return ended;
};
const subtasks = { a: afterDays(2, new TaskFailed("closed")), b: afterDays(1, 7) };
assert.deepEqual(await resultAndDays(quotes, { subtasks }), [[7, "none"], 2]);

// The report names what a crash repeats or changes, and is empty for a correct function.
const correct = await simulateCrashes(trip, "", world);
assert.deepEqual(
  [correct.crashes, correct.repeats, correct.differences],
  [['step 1, "pay"', 'step 2, "mail"', "the last line"], [], []],
);
let mails = 0;
const careless = async (_, task) => {
  await task.step("pay", () => "paid");
  return ++mails;
};
const report = await simulateCrashes(careless, "", { effects: { mails: () => mails } });
assert.deepEqual(report.repeats.at(-1), {
  what: "mails",
  after: "the last line",
  times: 2,
  expected: 1,
});
assert.match(report.differences.join(), /another result/);
const newKeyInEachRun = (_, task) => task.step("pay", () => "paid", { key: ++mails });
assert.equal((await simulateCrashes(newKeyInEachRun, "")).repeats[0].what, "the state paused");

// Without a crash, items share a row. All other simulations have the limit 1, so none do.
const limits = [3];
const doubles = (_, task) =>
  task.map("items", [1, 2, 3], (n) => 2 * n, { limit: limits.pop() ?? 1 });
const fanOut = await simulateCrashes(doubles, "");
assert.ok(fanOut.outcome.steps.filter(({ name }) => name === "items:done").length < 3);
assert.deepEqual([fanOut.outcome.result, fanOut.repeats], [[2, 4, 6], []]);
assert.equal(fanOut.crashes.at(-1), "the last line");

// A step of the program with the name of such a row is counted.
const payments = [1];
async function paysAgain(_, task) {
  await task.step("pay:start", () => ({ keys: ["a"] }));
  const count = payments.pop() ?? 2;
  for (let key = 0; key < count; key++) await task.step("pay:done", () => "paid", { key });
}
assert.equal((await simulateCrashes(paysAgain, "")).repeats[0]?.what, 'the step "pay:done"');
