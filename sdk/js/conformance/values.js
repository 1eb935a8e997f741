/** Large numbers and instances on their way through a task. habits.js runs them. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { connect, simulate } from "mq9";

const ID = 1323460789004140544n; // a float has it exactly, but prints ...500
const replay = (task) => task.sleep("replay", 3_600_000);

// A process logs one warning for integers that print other digits, and none for round ones.
const program = `import { parseJson } from "${new URL("../dist/esm/values.js", import.meta.url)}";
console.warn = console.log;
parseJson("[${10n ** 18n},${-(10n ** 21n)},${2n ** 53n},${ID + 1n},1234567890123456.789]");
console.log("round");
parseJson("[${ID},${-ID}]");
parseJson("${ID}");`;
const logged = execFileSync(process.execPath, ["--input-type=module", "-e", program], {
  encoding: "utf8",
});
assert.match(logged, /^round\nmq9: [^\d\n]*MQ9_EXACT_NUMBERS=1[^\d\n]*\n$/);

// Without MQ9_EXACT_NUMBERS, only an integer that no float holds is a BigInt.
const report = new TextEncoder().encode(`[1234567890123456.789,${ID},${ID + 1n}]`);
const typesOf = (numbers) => numbers.map((each) => typeof each).join();
for (const [given, types] of [
  ["", "number,number,bigint"],
  ["0", "number,number,bigint"],
  ["True", "object,bigint,bigint"],
  ["yes", "object,bigint,bigint"],
  ["ON", "object,bigint,bigint"],
]) {
  process.env.MQ9_EXACT_NUMBERS = given;
  assert.equal((await simulate(typesOf, report)).result, types);
}

process.env.MQ9_EXACT_NUMBERS = "1";
for (const [digits, type] of [
  [`${ID}`, "bigint"],
  [`-${ID}`, "bigint"],
  [`${ID + 1n}`, "bigint"],
  ["1323460789004140500", "bigint"],
  [`${2n ** 70n}`, "bigint"],
  ["98765432109876543.21", "object"],
  ["1234567890123456.5", "number"],
  ["1000000000000000000", "number"],
  ["0.30000000000000004", "number"],
]) {
  const passOn = async ({ id }, task) => {
    const stored = await task.step("store", () => ({ id }), { input: id });
    const answer = await task.ask({ id }, { name: "echo", type: "object" });
    const returned = await task.call("echo", { id });
    await replay(task);
    return [{ id }, stored, answer, returned].map((each) => `${each.id} ${typeof each.id}`);
  };
  const script = { answers: { echo: (value) => value }, subtasks: { echo: (value) => value } };
  const outcome = await simulate(passOn, new TextEncoder().encode(`{"id":${digits}}`), script);
  assert.deepEqual([outcome.result, outcome.warnings], [Array(4).fill(`${digits} ${type}`), []]);
}

// Wherever the first large number appears, a new task keeps it in each replay.
for (const source of [
  (task) => task.step("id", () => ID),
  (task) => task.waitFor("id"),
  (task) => task.ask("id", { type: "integer" }),
  (task) => task.call("id", ""),
  async (task) => (await task.map("ids", [1, 2, 3], () => task.step("id", () => ID)))[2],
  async (task) => {
    if (!task.snapshot) await task.save(ID);
    return task.snapshot;
  },
]) {
  const work = async (_, task) => {
    const id = await source(task);
    await task.step("use", () => 1, { key: id });
    await replay(task);
    return `${id}`;
  };
  const script = { signals: { id: ID }, answers: { id: ID }, subtasks: { id: ID } };
  const { result, warnings } = await simulate(work, "", { ...script, crashAfterEachStep: true });
  assert.deepEqual([result, warnings], [`${ID}`, []], String(source));
}

// A float of the task itself, such as a time in nanoseconds, stays a float.
const ownFloats = async (_, task) => {
  if (!task.snapshot) await task.save({ ns: Number(ID) });
  const difference = task.snapshot.ns - (await task.step("now", () => Number(ID)));
  await replay(task);
  return difference + 1;
};
assert.equal((await simulate(ownFloats, "")).result, 1);

// So does a float in a field that another program in JavaScript has sent. An id stays a BigInt.
const reading = { ns: 1798993071123 * 1e6, sizes: [-(2 ** 60)], id: ID };
const client = await connect();
const [parent, child] = [await client.mailboxCreate(), await client.mailboxCreate()];
client.work(child, (input) => input);
client.work(parent, async (input, task) => [
  input,
  await task.call(child, input),
  await task.waitFor("reading"),
  await task.ask(input, { type: typeof input === "object" ? "object" : "number" }),
]);
async function assertArrives(value) {
  const task = await client.submit(parent, value);
  await task.signal("reading", value);
  for await (const event of task.events())
    if (event.state === "input-required") await task.answer(event.value);
  assert.deepEqual(await task.result(), Array(4).fill(value));
}
await assertArrives(reading);
await assertArrives(ID);

// By default, a whole float arrives too. Its payload is only digits, as `ParseInt` of Go needs them.
delete process.env.MQ9_EXACT_NUMBERS;
await assertArrives(reading.ns);
await assertArrives(ID + 1n);
const inbox = await client.mailboxCreate();
await client.send(inbox, 2 ** 60);
assert.equal((await client.receive(inbox)).text, "1152921504606846976");
await client.close();
process.env.MQ9_EXACT_NUMBERS = "1";

// Release 0.9 has sent a float with the bytes of a BigInt. A replay finds these calls.
let sentAs = BigInt;
const upgraded = async (_, task) => {
  task.send("log", { ns: sentAs(ID) });
  task.send("log", sentAs(ID));
  await task.call("echo", { ns: sentAs(ID) });
  await task.call("echo", sentAs(ID));
  sentAs = Number;
  await replay(task);
};
const { state, sent, subtasks } = await simulate(upgraded, "", { subtasks: { echo: 1 } });
assert.deepEqual([state, sent.length, subtasks.length], ["completed", 2, 2]);

// White space from another sender rounds nothing.
const spaced = new TextEncoder().encode(`[${ID + 1n}\t, ${ID} , ${ID}\t\n]`);
assert.deepEqual((await simulate((ids) => ids, spaced)).result, [ID + 1n, ID, ID]);

// A mark counts only behind an integer, and digits in a text stay as they are.
const marked = new TextEncoder().encode(`[${ID}\t,-${ID}\t,1e-${ID}\t,0.${ID}\t,"${ID}"]`);
const printed = (items) => items.map((item) => `${typeof item} ${item}`);
assert.deepEqual(
  (await simulate(printed, marked)).result,
  printed([Number(ID), -Number(ID), 0, Number(`0.${ID}`), `${ID}`]),
);
delete process.env.MQ9_EXACT_NUMBERS;

// What JSON omits of an instance is a warning with its place.
class Money {
  #cents = 1999;
  get cents() {
    return this.#cents;
  }
}
class Euros extends Money {
  currency = "EUR";
}
class Secret {
  #text = "text";
  reveal() {
    return this.#text;
  }
}
class Stored extends Money {
  toJSON() {
    return { cents: this.cents };
  }
}
class Point {
  x = 1;
}
for (const [value, warning] of [
  [new Money(), /omits cents of Money \(result\)/],
  [{ prices: [new Euros()] }, /omits cents of Euros \(result.prices\[0\]\)/],
  [new Map([["key", new Secret()]]), /private fields of Secret \(result.key\)/],
  [[new Stored(), new Point(), {}, Object.create(null), new Date()], /^$/],
]) {
  const { warnings } = await simulate((_, task) => task.step("price", () => value), "");
  assert.match(warnings.join(), warning);
}
