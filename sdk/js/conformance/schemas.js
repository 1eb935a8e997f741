/** Schemas for inputs, answers, signals and results. habits.js runs them. */

import assert from "node:assert/strict";
import { connect, InOrder, InvalidValue, simulate, typed } from "mq9";
import { z } from "zod";

const Order = z.object({ items: z.array(z.object({ euros: z.number() })), due: z.coerce.date() });
const SlowOrder = Order.refine(() => new Promise((resolve) => setTimeout(resolve, 1, true)));
const good = { items: [{ euros: 5 }], due: "2030-06-01T00:00:00.000Z" };
const bad = { ...good, items: [{ euros: "five" }] };

for (const schema of [Order, SlowOrder]) {
  const work = typed({ input: schema, result: z.array(z.number()) }, async (input, task) => {
    const orders = [
      input,
      await task.ask("Which?", { schema }),
      await task.waitFor("order", { schema }),
      await task.call("shop", "", { schema }),
    ];
    await task.sleep("replay", 3_600_000);
    return orders.map(({ due, items }) => due.getFullYear() + items[0].euros);
  });
  const script = {
    answers: { "Which?": JSON.stringify(good) },
    signals: { order: new InOrder(bad, good) },
    subtasks: { shop: good },
  };
  const { result, warnings } = await simulate(work, good, script);
  assert.deepEqual([result, warnings], [Array(4).fill(2035), []]);
  assert.match((await simulate(work, bad)).reason, /input.items\[0\].euros/);
  const { reason } = await simulate(work, good, { ...script, subtasks: { shop: bad } });
  assert.match(reason, /result.items\[0\].euros/);
  await assert.rejects(simulate(work, good, { answers: { "Which?": bad } }), /answer.items\[0\]/);
}
assert.match(
  (
    await simulate(
      typed({ result: Order }, () => bad),
      "",
    )
  ).reason,
  /result.items/,
);
assert.throws(() => typed(Order, () => 1), /needs schemas and a function/);
assert.throws(() => typed({ input: { type: "object" } }, () => 1), /Standard Schema/);

for (const [schema, text, expected] of [
  [z.boolean(), "No.", false],
  [z.string(), "no", "no"],
  [z.number(), " 5\r\n", 5],
]) {
  const work = (_, task) => task.ask("Well?", { schema });
  assert.equal((await simulate(work, "", { answers: { "Well?": text } })).result, expected);
}

// A release with a stricter schema pauses a task that has acted, and does not fail it.
for (const read of [
  (task, schema) => typed({ input: schema }, () => {})(1, task),
  (task, schema) => task.ask("x", { name: "x", schema }),
  (task, schema) => task.waitFor("x", { schema }),
  (task, schema) => task.call("x", "", { schema }),
]) {
  let schema = z.number();
  const work = async (_, task) => {
    await read(task, schema);
    await task.step("release", () => {
      schema = z.string();
    });
    await task.sleep("replay", 3_600_000);
  };
  const script = { answers: { x: 1 }, signals: { x: 1 }, subtasks: { x: 1 } };
  await assert.rejects(simulate(work, "", script), /is paused/);
}

// With a broker: a wrong input has one attempt, and a wrong answer reopens the question.
const client = await connect();
const box = await client.mailboxCreate();
client.work(
  box,
  typed({ input: Order }, (_, task) => task.ask("Which?", { schema: Order })),
);
const refused = await client.submit(box, bad);
await assert.rejects(refused.result(), /input.items\[0\].euros/);
assert.equal((await refused.attempts()).length, 1);
const task = await client.submit(box, good);
const answers = [bad, good];
for await (const { state } of task.events())
  if (state === "input-required") await task.answer(answers.shift());
assert.deepEqual(await task.result({ schema: Order }), Order.parse(good));
await assert.rejects(task.result({ schema: z.string() }), InvalidValue);

// Callers get the JSON Schemas of an input and of an answer.
const Review = z.object({ verdict: z.enum(["ok", "wrong"]), key: z.string().default("secret") });
const agent = await client.agent("form-reviewer");
agent.work(typed({ input: Review }, (_, run) => run.ask("Right?", { schema: Review })));
await agent.report();
const { agents } = await client.command("AGENT.DISCOVER", [], { name: agent.name });
assert.deepEqual(agents[0].mq9_input_schema.required, ["verdict"]);
assert.doesNotMatch(JSON.stringify(agents), /secret/);
assert.equal(agents[0].mq9_input_schema.properties.key["x-mq9-hidden-default"], true);
const review = await client.submit(agent.address, { verdict: "ok" });
for await (const { state } of review.events()) if (state === "input-required") break;
const [{ question }] = await review.tree();
assert.deepEqual(question.schema.properties.verdict.enum, ["ok", "wrong"]);

// The schema alone is no report, and replaces none. The first report of the agent does.
const quiet = await client.agent("quiet-reviewer");
async function cardAfterSchema() {
  quiet.work(typed({ input: Review }, () => "ok"));
  await quiet.reportOrRegister(); // as a heartbeat does
  const [card] = (await client.command("AGENT.DISCOVER", [], { name: quiet.name })).agents;
  assert.deepEqual(card.mq9_input_schema.required, ["verdict"]);
  return card;
}
assert.equal((await cardAfterSchema()).report, undefined);
await client.agentReport({ name: quiet.name, status: "busy", load: 3 });
const { status, report } = await cardAfterSchema();
assert.deepEqual([status, report.load], ["busy", 3]);
await quiet.report({ load: 4 });
assert.equal((await cardAfterSchema()).report.load, 4);
await client.drain();
