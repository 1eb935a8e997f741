/** The programs of sdk/conformance/test_forms.py, as python_forms.py has them there. */

import { RetryLater, TimeoutExpired } from "mq9";

const DAY_MS = 86_400_000;

/** The function of a worker. `tryStep(label, key)` lets the suite decide how a step ends. */
export function formPrograms(tryStep) {
  // The label is no input of the step: only the form tells equal calls apart.
  const step = (task, name, label) => task.step(name, ({ key }) => tryStep(label, key));
  let offerRuns = 0;
  const programs = {
    async orders(task, items) {
      const order = async (item) => {
        const receipt = await step(task, "pay", item);
        await task.waitFor(item);
        return receipt;
      };
      const completed = [];
      for await (const [item, receipt] of task.asCompleted("orders", items, order, { limit: 2 })) {
        completed.push([item, receipt]);
        if (item === "stop") break;
      }
      return completed;
    },
    payments: (task, items) =>
      task.map("payments", items, (item) => step(task, "pay", item), { limit: 2 }),
    first_key(task, items) {
      const key = task.message.attempt > 1 ? (item) => item.toUpperCase() : undefined;
      return task.map("payments", items, (item) => step(task, "pay", item), { limit: 1, key });
    },
    async deferral(task) {
      try {
        await task.timeout("day", DAY_MS, async () => {
          await step(task, "poll", "poll");
          throw new RetryLater(7 * DAY_MS, "pending");
        });
      } catch (failure) {
        if (!(failure instanceof TimeoutExpired)) throw failure;
        return "expired";
      }
    },
    async checkout(task, items) {
      for (const item of items) {
        try {
          await step(task, item, item);
        } catch (failure) {
          await step(task, "fallback", "fallback");
          if (item === items.at(-1)) throw new RetryLater(0, failure);
        }
      }
    },
    async deadline(task, items) {
      const arrived = [];
      try {
        await task.timeout("day", DAY_MS, async () => {
          for (const item of items) {
            await task.waitFor(item);
            arrived.push(item);
          }
        });
      } catch (failure) {
        if (!(failure instanceof TimeoutExpired)) throw failure;
        arrived.push("expired");
      }
      return arrived;
    },
    async approvals(task, items) {
      const results = [];
      for (const item of items)
        results.push(await task.approve(item, { name: "approval", timeoutMs: DAY_MS }));
      return results;
    },
    offer(task, items) {
      offerRuns++;
      return task.approve(offerRuns === 1 ? items[0] : items[1], { name: "approval" });
    },
    async values(task) {
      const text = `${(await task.now()).getTime()} ${await task.uuid()} ${(await task.random())()}`;
      await step(task, "show", text);
      return text;
    },
  };
  return async ({ program, items }, task) => {
    const result = await programs[program](task, items);
    await task.waitFor("end"); // so that a replay has to arrive at the same result
    return result;
  };
}
