// The peer of test_value_pairs.py in JavaScript.
import { connect, typed } from "mq9";
import { z } from "zod";

const Order = z.object({
  account: z.coerce.bigint(),
  ratio: z.number(),
  paid: z.boolean(),
  due: z.coerce.date(),
  items: z.array(z.string()),
});

const Cart = z.object({
  dryRun: z.boolean().default(false),
  tags: z.array(z.string()),
  payment: z.discriminatedUnion("kind", [
    z.object({ kind: z.literal("card"), digits: z.string() }),
    z.object({ kind: z.literal("wallet"), owner: z.string() }),
  ]),
});

function serve(client, name, schema) {
  async function echo(input, task) {
    const step = await task.step("step", () => input);
    const signal = await task.waitFor("signal", { schema });
    const answer = await task.ask("answer", { schema, type: "any" });
    await task.progress({ input, step, signal, answer });
    return answer;
  }

  async function call(value, job) {
    const task = await client.submit(job.message.tags[0], value);
    await task.signal("signal", value);
    for await (const event of task.events()) {
      if (event.state === "input-required") await task.answer(value);
    }
    return { task: task.id, result: await task.result({ schema }) };
  }

  client.work(`js.${name}.echo`, typed({ input: schema }, echo));
  client.work(`js.${name}.call`, typed({ input: schema }, call));
}

const client = await connect();
serve(client, "any", undefined);
serve(client, "order", Order);
serve(client, "cart", Cart);
