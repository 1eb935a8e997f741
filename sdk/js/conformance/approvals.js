/** Approvers, the records of answers, and refused answers, in a simulation. habits.js runs them. */

import assert from "node:assert/strict";
import { AnswerBy, InOrder, simulate } from "mq9";
import { z } from "zod";
import { validatedAnswer } from "../dist/esm/answers.js";

const DAY_MS = 86_400_000;
const approvers = ["ana", "group:finance"];
const fromBob = new AnswerBy("bob", true, { groups: ["finance"], onBehalfOf: "Zoë" });

// Each replay has the same record, from the snapshot or from a row.
for (const name of [undefined, "pay"]) {
  const seen = new Set();
  const pay = async (_, task) => {
    assert.equal(task.lastAnswer(), undefined);
    await task.approve("Pay?", { name, approvers });
    seen.add(JSON.stringify(task.lastAnswer()));
    await task.ask("More?", { type: "string", timeoutMs: DAY_MS, default: "no" });
    const records = [task.lastAnswer().isDefault, task.lastAnswer("pay")?.user];
    await task.save("paid");
    return [...records, task.lastAnswer()];
  };
  const { result } = await simulate(pay, "go", { answers: { "Pay?": fromBob } });
  assert.deepEqual(result, [true, name ? "bob" : null, null]);
  const [record, ...others] = [...seen].map((each) => JSON.parse(each));
  assert.deepEqual([record.user, record.onBehalfOf, others], ["bob", "Zoë", []]);
  assert.ok(record.timeMs > 0);
}

const approve = (options) => (_, task) => task.approve("Pay?", options);
const fromEve = { answers: { "Pay?": new AnswerBy("eve") } };
await assert.rejects(simulate(approve({ approvers }), "go", fromEve), /eve is no approver/);
for (const wrong of [[], "ana", [""], null])
  assert.match((await simulate(approve({ approvers: wrong }), "go")).reason, /`approvers` must/);

// A new answer must not have a mistyped key.
const Guest = z.object({ name: z.string(), nights: z.number().default(1) });
const Tree = z.object({ label: z.string().optional(), parts: z.array(z.lazy(() => Tree)) });
const Pet = z.discriminatedUnion("kind", [
  z.object({ kind: z.literal("cat") }),
  z.object({ kind: z.literal("dog"), tricks: z.number().optional() }),
]);
const typo = { name: "Ana", night: 3 };
const verdicts = [
  [Guest, typo, /answer: lacks "nights", and has the unknown "night"/],
  [Guest, JSON.stringify(typo), /unknown "night"/],
  [Guest, { nam: "Ana", nights: 3 }, /lacks "name", and has the unknown "nam"/],
  [z.object({ at: z.coerce.date(), guest: Guest.nullable() }), { at: 0, guest: typo }, /\.guest/],
  [z.record(z.string(), Guest), { first: typo }, /answer\.first/],
  [Tree, { label: "a", parts: [{ lable: "b", parts: [] }] }, /parts\[0\]: lacks "label"/],
  [Pet, { kind: "dog", trick: 2 }, /unknown "trick"/],
  [z.number(), "19,90", /expected number/],
  [Guest, { name: "Ana" }],
  [Guest, { name: "Ana", user: "bob" }],
  [Guest, { name: "Ana", nights: 3, remark: "late" }],
  [Guest.loose(), typo],
  [z.preprocess(({ name, night }) => ({ name, nights: night }), Guest), typo],
  [Pet, { kind: "cat", lives: 9 }],
];
for (const [schema, answer, refusal] of verdicts) {
  const { text } = await validatedAnswer(schema, answer, { isNew: true });
  if (refusal) assert.match(text, refusal);
  else assert.equal(text, undefined);
}
assert.deepEqual((await validatedAnswer(Guest, typo)).value, { name: "Ana", nights: 1 });
const book = (_, task) => task.ask("Who?", { schema: Guest });
const corrected = { answers: { "Who?": new InOrder(typo, { name: "Ana", nights: 3 }) } };
await assert.rejects(simulate(book, "go", corrected), /unknown "night"/);
