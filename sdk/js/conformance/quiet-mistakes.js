/** A log that a replay does not repeat, and a warning for a key in another spelling. habits.js runs them. */

import assert from "node:assert/strict";
import { simulate, typed } from "mq9";
import { z } from "zod";
import { z as z3 } from "zod/v3"; // it offers no JSON Schema

for (const hasSteps of [false, true]) {
  const lines = [];
  const order = async (_, task) => {
    const log = (line) => task.isReplaying || lines.push(line);
    log("begun");
    if (hasSteps) await task.step("reserve", () => log("reserving"));
    log("asking");
    await task.approve("Ship?");
    log("approved");
    await task.approve("Bill?");
    log("done");
  };
  const { runs } = await simulate(order, "go", { answers: { "Ship?": true, "Bill?": true } });
  const expected = ["begun", ...(hasSteps ? ["reserving"] : []), "asking", "approved", "done"];
  assert.deepEqual([lines, runs], [expected, 3]);
}

const warnings = [];
const { warn } = console;
console.warn = (text) => warnings.push(text);
const read = (input, value) =>
  simulate(
    typed({ input }, (given) => given),
    value,
  );
const Order = z.object({ items: z.array(z.object({ unitPrice: z.number().default(0) })) });
await read(Order, { items: [{ unit_price: 5 }, { unit_price: 6 }] });
await read(Order, { items: [{ unit_price: 7 }] });
await read(z3.object({ dry_run: z3.boolean().default(false) }), { dryRun: true });
await read(z.object({ note: z.string().optional() }), { remark: "another word" });
await read(
  z3.object({ user_id: z3.number() }).transform((each) => ({ userId: each.user_id })),
  { user_id: 1 },
);
console.warn = warn;
assert.equal(warnings.length, 2);
assert.match(warnings[0], /"unit_price" in input\.items\[0\].*"unitPrice"/);
assert.match(warnings[1], /"dryRun" in input.*"dry_run"/);
