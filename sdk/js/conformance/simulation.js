/** Tests of `simulate`, and of what only JavaScript does with steps. They need no broker; habits.js runs them. */

import assert from "node:assert/strict";
import { Capability, currentTask, simulate, TaskFailed } from "mq9";

const DAY_MS = 86_400_000;
const model = () => `text ${Math.random()}`;

// A crash repeats only what is outside steps, and a day passes at once.
for (const crashAfterEachStep of [false, true]) {
  const counts = { model: 0, outside: 0 };
  const write = () => {
    counts.model += 1;
    currentTask().emit(".");
    return model().repeat(10_000); // it becomes an object
  };
  const research = async (topic, task) => {
    const drafts = await Promise.all(
      ["a", "b"].map((input) => task.step("draft", write, { input })),
    );
    counts.outside += 1;
    const review = await task.call("Reviewer", drafts[0].slice(0, 20), { name: "review" });
    const isApproved = await task.ask(model(), { name: "approval", type: "boolean" });
    await task.step("mail", (step) => step.send("outbox", { topic }));
    await task.sleep("follow-up", DAY_MS);
    const late = await task.ask("More?", { type: "string", timeoutMs: DAY_MS, default: "no" });
    return [
      review,
      isApproved,
      late,
      await task.waitFor("paid"),
      await task.waitFor("paid", { timeoutMs: DAY_MS }),
    ];
  };
  const script = {
    answers: { approval: true },
    subtasks: { Reviewer: "good" },
    signals: { paid: 5 },
    crashAfterEachStep,
  };
  const outcome = await simulate(research, "bees", script);
  assert.deepEqual(outcome.result, ["good", true, "no", 5, null]);
  assert.deepEqual(outcome.sent, [{ address: "outbox", value: { topic: "bees" } }]);
  assert.deepEqual(
    [outcome.subtasks.length, outcome.output, Math.round(outcome.elapsedMs / DAY_MS)],
    [1, [".", "."], 3],
  );
  assert.equal(counts.model, 2);
  assert.ok(counts.outside >= outcome.runs - 1 && outcome.runs >= (crashAfterEachStep ? 7 : 5));
}

// No `catch` gets the end of a durable run, and a branch that is not awaited yet does not end the process.
const caught = [];
const twoWaits = async (_, task) => {
  const [one, two] = [1, 2].map(async (days) =>
    task.sleep("wait", days * DAY_MS).catch((failure) => caught.push(failure)),
  );
  const three = (async () => task.sleep("other", DAY_MS))();
  await one;
  await two;
  await three;
};
assert.deepEqual([(await simulate(twoWaits, "go")).runs, caught], [3, []]);

// The clean-up gets the results of steps, and a result has the form of JSON in the first run too.
const undone = [];
const trip = async (_, task) => {
  const booking = await task.step("book", () => ({ day: new Date(0) }));
  assert.equal(typeof booking.day, "string");
  await task.onAbort("cancel", () => undone.push(booking.day));
  await task.call("Airline", "Paris");
};
const full = () => Promise.reject(new TaskFailed("no seat"));
const failed = await simulate(trip, "go", {
  subtasks: { Airline: full },
  crashAfterEachStep: true,
});
assert.deepEqual([failed.state, undone], ["failed", ["1970-01-01T00:00:00.000Z"]]);
assert.match(failed.reason, /no seat/);

// The description of a Capability stands for the address.
const routed = (_, task) =>
  task.call(new Capability("Book a  flight", { tags: ["eu"] }), "Paris", { name: "flight" });
assert.equal(
  (await simulate(routed, "go", { subtasks: { "Book a flight": "booked" } })).result,
  "booked",
);

// An answer that is only tested is a yes or a no. An unclear one reopens the question.
const approvals = [
  async (_, task) => ((await task.ask("Refund 5?")) ? "paid" : "refused"),
  async (amount, task) => {
    if (await task.ask(`Refund ${amount}?`)) return "paid";
    return "refused";
  },
  async (_, task) => {
    if (!(await task.ask("Refund 5?", { name: "approval" }))) return "refused";
    return "paid";
  },
  async (_, task) => {
    const isApproved = await task.ask("Refund 5?");
    return isApproved ? "paid" : "refused";
  },
];
const resultOf = async (work, ...given) =>
  (await simulate(work, 5, { answers: { "Refund 5?": () => given.shift() } })).result;
for (const work of approvals) {
  for (const no of ["no", " No.\r\n", false, { approved: false }])
    assert.equal(await resultOf(work, no), "refused");
  assert.equal(await resultOf(work, "yes"), "paid");
  assert.equal(await resultOf(work, "why?", "no"), "refused");
}
const texts = [
  async (_, task) => await task.ask("Refund 5?"),
  async (_, task) => (await task.ask("Refund 5?")) ?? "none",
  async (_, task) => (!(await task.ask("Refund 5?")).length ? "none" : "yes"),
  async (_, task) => (["yes"].includes(await task.ask("Refund 5?")) ? "yes" : "none"),
  async (_, task) => {
    const answer = await task.ask("Refund 5?");
    return answer ? answer : "none";
  },
];
for (const work of texts) assert.equal(await resultOf(work, "yes"), "yes");

// A refusal stays a text only where the source shows that it cannot approve. Otherwise: a pause.
const askRefund = (task, options) => task.ask("Refund 5?", options);
const safeUses = [
  async (_, task) => await task.ask("Refund 5?"),
  async (_, task) => ((await task.ask("Refund 5?")) === "yes" ? "yes" : "no"),
  async (_, task) => `${await task.ask("Refund 5?", { choices: ["yes", "no"] })}`,
  // biome-ignore lint/style/useTemplate: this spelling is under test
  async (amount, task) => ((await task.ask("Refund " + amount + "?")) === "yes" ? "yes" : "no"),
  (_, task) => askRefund(task, { type: "string" }),
  (_, task) => askRefund(task, { type: "any" }),
];
for (const work of safeUses) assert.equal(await resultOf(work, "no"), "no");
const unseenUses = [
  async (_, task) => ((await askRefund(task)) ? "paid" : "refused"),
  async (_, task) => ((await askRefund(task, { choices: ["yes", "no"] })) ? "paid" : "refused"),
  async (amount, task) => {
    const isApproved = await task.ask("Refund 5?");
    return amount && isApproved ? `paid: ${isApproved}` : "refused";
  },
  async (_, task) => {
    const confirm = async () => await task.ask("Refund 5?");
    return (await confirm()) ? "paid" : "refused";
  },
];
for (const work of unseenUses) await assert.rejects(resultOf(work, "no"), /is a refusal/);
for (const refusal of [{ approved: false }, '{"approved": false}', "\ufeffNo.\r\n"])
  await assert.rejects(resultOf(unseenUses[0], refusal), /is a refusal/);

const review = async (_, task) => {
  const { approved, reason } = await task.ask("Refund 5?");
  return approved ? "paid" : reason;
};
assert.equal(await resultOf(review, { approved: false, reason: "late" }), "late");
await assert.rejects(resultOf(review, { approved: "no" }), /is a refusal/);

// One source and one question need opposite results: a helper may have asked, and may test the
// answer. So both pause, and a type decides.
const chat = (helper, question, options) => async (_, task) =>
  (await helper(task)) ?? `urgent: ${await task.ask(question, options)}`;
const noHelper = () => undefined;
for (const helper of [noHelper, (task) => unseenUses[0](5, task)])
  await assert.rejects(resultOf(chat(helper, "Refund 5?"), "no"), /type: "string" for a text/);
assert.equal(await resultOf(chat(noHelper, "Refund 5?", { type: "string" }), "no"), "urgent: no");

// A replay sees the function of each step, as it does with a broker.
const search = () => "found";
const notify = () => "sent";
const replayed = async (work) => {
  let runs = 0;
  const { result } = await simulate(async (_, task) => {
    const value = await work(task, ++runs > 1);
    await task.sleep("replay", DAY_MS);
    return value;
  }, "go");
  return result;
};
const afterIo = (task, functions) =>
  Promise.all(
    functions.map(async (work) => {
      await new Promise((resolve) => setTimeout(resolve));
      return task.step("tool", work);
    }),
  );
const addedStep = async (task, isReplay) => {
  if (isReplay) await task.step("notify", notify);
  return task.step("search", search);
};
const renamedStep = (task, isReplay) => task.step(isReplay ? "find" : "search", search);
const twoFunctions = (task) => afterIo(task, [search, notify]);
const oneFunction = (task) => afterIo(task, [search, search]);
assert.equal(await replayed(addedStep), "found");
await assert.rejects(replayed(renamedStep), /under another name/);
assert.deepEqual(await replayed(twoFunctions), ["found", "sent"]);
assert.deepEqual(await replayed(oneFunction), ["found", "found"]);

// Mistakes in the script, and in the calls.
const mistakes = [
  [(_, task) => task.ask("Which day?"), /no answer to "Which day\?"/],
  [(_, task) => task.call("Nobody", 1).catch(() => "hidden"), /no subtask for Nobody/],
  [(_, task) => task.waitFor("paid"), /no further signal paid/],
];
for (const [work, text] of mistakes) await assert.rejects(simulate(work, "go"), text);
const invalidCalls = [
  [(_, task) => task.step("draft", model()), /needs a function/],
  [(_, task) => task.step(model), /needs a name first/],
  [(_, task) => task.step("draft", model, "bees"), /pass arguments with/],
  [(_, task) => task.step("draft", () => new Set()), /cannot be stored.*use an array/],
  [(_, task) => task.sleep("pause", "1 day"), /milliseconds or a Date/],
  [(_, task) => task.sleep("pause", Date.now() + DAY_MS), /as a Date/],
];
for (const [work, text] of invalidCalls) assert.match((await simulate(work, "go")).reason, text);
