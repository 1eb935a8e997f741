/** Tests of the explicit forms with the idioms of JavaScript. They need the broker at MQ9_URL. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { RetryLater, simulate, TaskFailed, TimeoutExpired } from "mq9";
import { client, DAY_MS, DEADLINE, start, twice, until } from "./replaying.js";

const ITEMS = ["a", "b", "c", "d"];
const kindsOf = async (task) => (await task.steps()).map(({ kind }) => kind);

/** A promise, and the function that resolves it. */
function latch() {
  let open;
  const opened = new Promise((resolve) => {
    open = resolve;
  });
  return [opened, open];
}

describe("forms", { concurrency: true }, () => {
  test("items keep their calls and their order although I/O and inputs vary", async () => {
    const paid = [];
    const results = [];
    const { task } = await start(async (task, run) => {
      const order = async (item) => {
        await setTimeout((ITEMS.indexOf(item) + run) % 2 ? 1 : 60);
        const id = await task.step("load", () => item);
        await setTimeout(1);
        return task.step("pay", () => `${id} ${paid.push(id)}`, { input: { token: run } });
      };
      const items = run > 1 ? ITEMS.toReversed() : ITEMS;
      const seen = [];
      for await (const [item, receipt] of task.asCompleted("orders", items, order, { limit: 3 }))
        seen.push([item, receipt, await task.step("note", () => item)]);
      if (results.push(seen) < 2) throw new Error("crash");
    });
    await task.result(DEADLINE);
    assert.deepEqual([results[1], paid.toSorted()], [results[0], ITEMS]);
    assert.ok(results[0].every(([item, receipt, note]) => receipt[0] === item && note === item));
  });

  test("a passing error in the loop resumes all items in the next attempt", async () => {
    const [failed, onFailed] = latch();
    const { task } = await start(async (task, run) => {
      const fetchItem = (item) =>
        item === "a" ? task.step("fetch", () => item) : task.waitFor(item);
      const seen = [];
      try {
        for await (const [item] of task.asCompleted("items", ["a", "b"], fetchItem))
          seen.push(await task.step("store", () => assert.ok(run > 1) ?? item));
      } finally {
        onFailed();
      }
      return seen;
    });
    await failed;
    await task.signal("b");
    assert.deepEqual(await task.result(DEADLINE), ["a", "b"]);
    assert.ok(!(await kindsOf(task)).includes("warning"));
  });

  test("a refund after the error of an item makes that error final", async () => {
    let tries = 0;
    const { task } = await start(async (task) => {
      const ship = () => task.step("ship", () => assert.fail(`try ${++tries}`));
      await task.map("parcels", ["a"], ship).catch(async (failure) => {
        await task.step("refund", () => "refunded");
        throw failure;
      });
    });
    await assert.rejects(task.result(DEADLINE), /give it `attempts`/);
    assert.equal(tries, 1);
  });

  test("other items pause the task", async () => {
    const { task } = await start(async (task, run) => {
      await task.map("orders", [run], (item) => task.step("pay", () => item));
      throw new Error("crash");
    });
    assert.match((await until(task, "paused")).waiting, /items of a fan-out have changed/);
  });

  test("an expiry cancels a step, and refuses the calls of code that continues", async () => {
    const effects = [];
    const seen = await twice(async (task, run) => {
      const [expired, onExpired] = latch();
      const [refused, onRefused] = latch();
      const notify = (text) => task.step("notify", () => effects.push(text) && text);
      const block = async () => {
        // The replay reaches this call in time.
        if (run === 1) await expired;
        await notify("late").finally(onRefused);
      };
      const failure = await task.timeout("limit", 50, block).catch((failure) => failure);
      onExpired();
      await refused;
      return [failure instanceof TimeoutExpired, await notify("expired")];
    });
    assert.deepEqual([seen, effects], [[true, "expired"], ["expired"]]);
  });

  test("an uncaught expiry ends a nested fan-out, and fails the task at once", async () => {
    let runs = 0;
    const waitForAll = (_, task) => {
      runs++;
      return task.timeout("day", DAY_MS, () =>
        task.map("replies", ITEMS, (item) => task.waitFor(item), { limit: 2 }),
      );
    };
    const { state, reason } = await simulate(waitForAll, "go", { signals: { a: 1 } });
    assert.deepEqual([state, reason], ["failed", 'the timeout "day" has expired']);
    assert.ok(runs > 1);
  });

  const defer = () => {
    throw new RetryLater(7 * DAY_MS);
  };

  test("a deferral ends at the first deadline", async () => {
    const blocks = [
      defer,
      (task) => task.map("polls", ITEMS, defer),
      (task) => task.timeout("longer", 2 * DAY_MS, defer),
      () => Promise.any([Promise.resolve().then(defer)]),
    ];
    for (const block of blocks) {
      let runs = 0;
      const { reason, elapsedMs } = await simulate((_, task) => {
        assert.ok(++runs < 5);
        return task.timeout("day", DAY_MS, () => block(task));
      }, "go");
      assert.deepEqual(
        [reason, Math.round(elapsedMs / DAY_MS)],
        ['the timeout "day" has expired', 1],
      );
    }
  });

  test("a handled deferral replays after the deadline", async () => {
    const { result } = await simulate(async (_, task) => {
      const name = await task.timeout("day", DAY_MS, defer).catch(({ name }) => name);
      await task.sleep("days", 2 * DAY_MS);
      return name;
    }, "go");
    assert.equal(result, "RetryLater");
  });

  test("subtasks and questions of equal items stay apart", async () => {
    const echo = await client.mailboxCreate();
    let children = 0;
    client.work(echo, () => ++children);
    const results = await twice((task) =>
      task.map("votes", [1, 1, 1], () => task.call(echo, "vote"), { limit: 2 }),
    );
    assert.deepEqual(results.toSorted(), [1, 2, 3]);
  });

  test("each item has its clean-up", async () => {
    const undone = [];
    const trip = async (_, task) => {
      const book = (item) => task.onAbort("cancel", () => undone.push(item));
      await task.map("rooms", ITEMS, book, { limit: 2 });
      throw new TaskFailed("no flight");
    };
    await simulate(trip, "go");
    assert.deepEqual(undone, ITEMS.toReversed());
  });

  test("inside a step, the forms store nothing", async () => {
    const { task } = await start((task) =>
      task.step("all", async () => [
        await task.map("keys", [1, 1], () => task.step("key", ({ key }) => key)),
        await task.timeout("limit", 1, () => new Promise(() => {})).catch(({ name }) => name),
        (await task.uuid()).length,
      ]),
    );
    const [[one, other], ...rest] = await task.result(DEADLINE);
    assert.deepEqual([one === other, rest], [false, ["TimeoutExpired", 36]]);
    assert.deepEqual(await kindsOf(task), ["step"]);
  });

  test("an instance without public fields needs a key", async () => {
    class Order {
      #id = 7;
      get id() {
        return this.#id;
      }
    }
    const outcomeOf = (item, key) =>
      simulate((_, task) => task.map("all", [item], () => "done", { key }), "go");
    const order = new Order();
    for (const [item, key] of [[order], [{ orders: [order] }], [1, () => order]])
      assert.match((await outcomeOf(item, key)).reason, /needs a `key`.*private fields/);
    for (const [item, key] of [[order, ({ id }) => id], [{}], [[new Map(), new Date(0)]]])
      assert.deepEqual((await outcomeOf(item, key)).result, ["done"]);
  });

  test("wrong arguments fail the task before an item starts", async () => {
    const mistakes = [
      [(task) => task.map("all", "text", assert.fail), /needs an array/],
      [(task) => task.map("all", assert.fail, ITEMS), /then the items/],
      [(task) => task.map("all", ITEMS, assert.fail, { limit: 0 }), /whole number/],
      [(task) => task.map("all", ITEMS, assert.fail, { concurrency: 2 }), /only the options/],
      [(task) => task.map("all", ITEMS, assert.fail, { key: () => 1 }), /same key/],
      [(task) => task.map("all", [new Set()], assert.fail), /needs a `key`/],
      [(task) => task.asCompleted("", ITEMS, assert.fail).next(), /needs a name/],
      [(task) => task.map("all", ITEMS, () => task.save(1)), /`save` cannot be inside/],
      [(task) => task.timeout("day", "1 s", assert.fail), /milliseconds or a Date/],
      [(task) => task.timeout("day", DAY_MS, Promise.resolve()), /needs a function/],
    ];
    for (const [work, text] of mistakes)
      assert.match((await simulate((_, task) => work(task), "go")).reason, text);
  });
});
