/** Tests of replay with the idioms of JavaScript. They need the broker at MQ9_URL. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { after, describe, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { inspect } from "node:util";
import { connect, RetryLater, TaskFailed } from "mq9";
import { restoredError, storedError } from "../dist/esm/stored-errors.js";

const DEADLINE = { timeoutMs: 40_000 }; // only a call that hangs reaches it
const DAY_MS = 86_400_000;
const client = await connect(undefined, { ...DEADLINE, logger: { warn() {}, error() {} } });
client.lingerMs = 0; // as with a backlog
after(() => client.close());

/** `work` gets the running task, and the number of its run. */
async function start(work, options) {
  const box = await client.mailboxCreate(undefined, { retryDelayMs: [0], maxDeliver: 3 });
  let runs = 0;
  const worker = client.work(box, (_, task) => work(task, ++runs), options);
  return { box, worker, task: await client.submit(box, "go") };
}

async function until(task, waitingCode) {
  for (
    const deadline = AbortSignal.timeout(DEADLINE.timeoutMs);
    ;
    await setTimeout(10, null, { signal: deadline })
  ) {
    const status = await task.status();
    assert.ok(!status.hasEnded, status.reason);
    if (status.waitingCode === waitingCode) return status;
  }
}

/** What the function returns in its first run and in a strict replay. */
async function twice(work) {
  const results = [];
  const replayed = async (task, run) => {
    results.push(await work(task, run));
    await task.sleep("replay", 1);
    if (results.length < 2) throw new RetryLater(0);
  };
  await (await start(replayed, { strict: true })).task.result(DEADLINE);
  assert.deepEqual(results[1], results[0]);
  return results[0];
}

describe("replay", { concurrency: true }, () => {
  test("closures stay with their branches although I/O changes their order", async () => {
    const letters = await twice((task, run) => {
      const branch = async (name, index) => {
        await task.step("load", () => name);
        await setTimeout((index + run) % 2 ? 1 : 200);
        return task.step("write", () => name);
      };
      return Promise.all(["ann", "bob"].map(branch));
    });
    assert.deepEqual(letters, ["ann", "bob"]);
  });

  test("I/O around sequential steps and before a fan-out is no ambiguity", async () => {
    await twice(async (task) => {
      const helper = async () => [
        await setTimeout(1),
        await task.step("think", Math.random),
        await setTimeout(1),
      ];
      const results = [await helper(), await helper(), await helper()];
      return [results, await Promise.all([1, 2].map(() => task.step("think", Math.random)))];
    });
  });

  test("equal calls that only I/O orders pause, unless they have keys", async () => {
    const fanOut = (hasKeys) => (task, run) => {
      const write = (key) => task.step("write", () => key, hasKeys ? { key } : {});
      return Promise.all(
        [0, 1].map((key) => setTimeout((key + run) % 2 ? 1 : 50).then(() => write(key))),
      );
    };
    assert.deepEqual(await twice(fanOut(true)), [0, 1]);
    const { task } = await start((task, run) =>
      fanOut(false)(task, run).then(() => Promise.reject(new RetryLater(0))),
    );
    assert.match((await until(task, "paused")).waiting, /cannot be told apart/);
  });

  test("errors, refusals and timeouts of the program replay", async () => {
    const missing = `missing.${Date.now()}`;
    const seen = await twice(async (task, run) => {
      if (run > 1) await client.mailboxCreate(missing, { existOk: true });
      const failing = (failure) =>
        task.step("try", () => (run > 1 ? "repeated" : Promise.reject(failure)));
      const outcomes = await Promise.allSettled([
        failing(
          new TypeError("fetch failed", {
            cause: Object.assign(new Error("reset"), { code: "ECONNRESET" }),
          }),
        ),
        failing({ status: 429 }),
        task.call(missing, "help", { name: "help" }),
        task.waitFor("never", { signal: AbortSignal.timeout(100) }),
        task.step("long", () =>
          setTimeout(200).then(() => Promise.reject(new TaskFailed("no", "rejected"))),
        ),
      ]);
      return outcomes.map(
        ({ reason }) =>
          `${reason.constructor.name} ${reason.cause?.code ?? reason.status ?? reason.state ?? reason.name}`,
      );
    });
    assert.deepEqual(seen, [
      "TypeError ECONNRESET",
      "Object 429",
      "NotFound NotFound",
      "DOMException TimeoutError",
      "TaskFailed rejected",
    ]);
  });

  test("the next job of a limiter does not make an error final, but a refund does", async () => {
    const order = (refunds) => async (task, run) => {
      let release;
      const ship = task.step("ship", () => assert.ok(run > 1)).finally(() => release());
      const turn = new Promise((resolve) => {
        release = resolve;
      });
      const [{ reason }] = await Promise.allSettled([
        ship,
        turn.then(() => task.step("mail", () => "sent")),
      ]);
      if (reason && refunds) await task.step("refund", () => "refunded");
      if (reason) throw reason;
      return run;
    };
    assert.equal(await (await start(order(false))).task.result(DEADLINE), 2);
    await assert.rejects((await start(order(true))).task.result(DEADLINE), /give it `attempts`/);
  });

  test("an error gets its class in a process that has never seen it", async () => {
    class ApiError extends Error {
      #status = 429;
      config = { token: "secret" };
      headers = new Headers({ "retry-after": "5" });
      get status() {
        return this.#status;
      }
      delay() {
        return this.headers.get("retry-after");
      }
    }
    class RateLimit extends ApiError {}
    class Other extends ApiError {}
    const elsewhere = await import("../dist/esm/stored-errors.js?copy");
    const json = JSON.stringify(elsewhere.storedError(new RateLimit("slow down")));
    const error = restoredError(JSON.parse(json));
    assert.deepEqual(
      [Other, TypeError, ApiError, RateLimit].map((each) => error instanceof each),
      [false, false, true, true],
    );
    assert.deepEqual([error.message, error.status, error.delay()], ["slow down", 429, "5"]);
    assert.deepEqual(
      [json.includes("secret"), new Error() instanceof ApiError, null instanceof ApiError],
      [false, false, false],
    );
    error.cause = error;
    assert.equal(storedError(error).type, "RateLimit");
  });

  test("the fields of an error replay, or throw when they are used", () => {
    class Account {
      balance = 5;
      password = "secret";
    }
    const data = {
      ids: new Set([1]),
      prices: new Map([["lamp", Number.NaN]]),
      deep: [[[[[[[[1]]]]]]]],
    };
    const failure = Object.assign(new Error("declined"), {
      data,
      account: new Account(),
      body: "x".repeat(300_000),
    });
    const json = JSON.stringify(storedError(failure));
    const error = restoredError(JSON.parse(json));
    assert.deepEqual(
      [error.data, error.account.balance, json.includes("secret")],
      [data, 5, false],
    );
    assert.throws(() => error.body?.includes("x"), /lacks this value/);
    assert.match(inspect(error) + JSON.stringify(error), /declined/);
  });

  test("a question and its rival do not block each other", async (context) => {
    const quick = await connect(undefined, DEADLINE);
    context.after(() => quick.close());
    quick.lingerMs = 30;
    const [box, other] = [await quick.mailboxCreate(), await quick.mailboxCreate()];
    quick.work(box, async (_, task) => {
      let isStopped = false;
      task.ask("Stop?", { name: "stop" }).then(() => {
        isStopped = true;
      });
      while (!isStopped) await task.step("work", () => setTimeout(10));
      const { signal } = new AbortController();
      return Promise.race([
        task.ask("Approve?", { name: "approval" }),
        task.call(other, "", { name: "check", signal }),
      ]);
    });
    const task = await quick.submit(box, "go");
    for await (const { kind, value } of task.stream({ questions: true, ...DEADLINE })) {
      if (kind === "question" && value.value === "Stop?")
        await task.answer(true, { question: value.id });
      else if (kind === "question") quick.work(other, () => "checked");
    }
    assert.equal(await task.result(DEADLINE), "checked");
  });

  test("a side branch does not suspend a function that opens a connection", async () => {
    const { task } = await start(async (task) => {
      task.waitFor("stop").then(assert.fail);
      await setTimeout(1200);
      return task.step("think", () => "done");
    });
    assert.equal(await task.result(DEADLINE), "done");
  });

  test("a function stays during its fetch, and suspends after it", async (context) => {
    const server = createServer((_, response) => setTimeout(1200).then(() => response.end("page")));
    await once(server.listen(0, "127.0.0.1"), "listening");
    context.after(() => server.close());
    const read = async () => (await fetch(`http://127.0.0.1:${server.address().port}`)).text();
    const { task } = await start(async (task) =>
      task.waitFor(await Promise.race([read(), task.waitFor("stop")])),
    );
    await until(task, "signal");
    await task.signal("page");
    assert.equal(await task.result(DEADLINE), true);
  });

  test("of two waits that end without a worker, the earlier one wins", async () => {
    const order = (task) =>
      Promise.race([task.sleep("deadline", DAY_MS), task.waitFor("expired"), task.waitFor("paid")]);
    const { box, worker, task } = await start(order);
    await until(task, "signal");
    await worker.drain();
    await task.signal("paid", "paid");
    await setTimeout(5); // the clock of the broker has milliseconds
    await task.signal("expired", "expired");
    client.work(box, (_, task) => order(task));
    assert.equal(await task.result(DEADLINE), "paid");
  });

  test("a bad release pauses, and one with a new field repeats nothing", async () => {
    const effects = [];
    const release = (extra, read) => async (task) => {
      await task.onAbort("refund", () => effects.push("refund"));
      const charge = (name) =>
        task.step(`charge ${name}`, () => effects.push(name), { input: { name, ...extra } });
      read(await Promise.all(["ann", "bob"].map(charge)));
      return task.waitFor("booked");
    };
    const { box, worker, task } = await start(release({}, String));
    await until(task, "signal");
    await worker.drain();
    const bad = (_, task) => release({}, ([receipt]) => receipt.bank.name)(task);
    const [{ pauses, problem }] = await client.checkReplay(box, bad);
    assert.deepEqual([pauses, /TypeError.*booked/.test(problem)], [true, true]);
    client.work(box, bad);
    await task.signal("booked");
    await until(task, "paused");
    client.work(box, (_, task) => release({ note: "" }, String)(task));
    assert.deepEqual([await task.result(DEADLINE), effects], [true, ["ann", "bob"]]);
  });

  test("a long task continues in its worker without a replay", async () => {
    const [out, echo] = [await client.mailboxCreate(), await client.mailboxCreate()];
    const { task } = await start(async (task, run) => {
      await Promise.all(
        Array.from({ length: 150 }, (_, input) => task.step("read", () => input, { input })),
      );
      task.send(out, "once");
      const values = [
        await task.waitFor("go"),
        await task.ask("Sure?"),
        await task.call(echo, "child"),
      ];
      await task.sleep("pause", 100);
      return [...values, await task.ask("Sure?"), run];
    });
    await until(task, "signal");
    await task.signal("go");
    await until(task, "answer");
    await task.answer("first");
    await until(task, "children");
    client.work(echo, (text) => text);
    await until(task, "answer");
    await task.answer("second");
    assert.deepEqual(await task.result(DEADLINE), [true, "first", "child", "second", 1]);
    assert.equal((await client.query(out)).length, 1);
  });

  test("the loser of a race swallows no signal without a warning", async () => {
    const { task } = await start(async (task) => {
      await Promise.race([task.waitFor("reply"), task.sleep("reminder", 1)]);
      await task.waitFor("reply", { timeoutMs: 1 });
    });
    await task.result(DEADLINE);
    assert.match(
      (await task.steps()).find(({ kind }) => kind === "warning").error,
      /an earlier `waitFor` is open/,
    );
  });

  test("a loop frees its journal, and keeps its first steps, an open wait and its clean-up", async () => {
    const effects = [];
    let onUndone;
    const undone = new Promise((resolve) => {
      onUndone = resolve;
    });
    const { task } = await start(
      async (task) => {
        const machine = await task.step("create", () => effects.push("create"));
        await task.onAbort("delete", () => onUndone(machine));
        const stop = task.waitFor("stop");
        for (let turn = task.snapshot ?? 0; turn < 20; ) {
          await task.step("think", () => effects.push(turn));
          await task.save(++turn);
          if (turn % 7 === 0) throw new RetryLater(0);
        }
        throw new TaskFailed(await stop);
      },
      { strict: true },
    );
    await until(task, "signal");
    assert.ok((await task.steps()).length < 10);
    await task.signal("stop");
    assert.deepEqual([await undone, effects], [1, ["create", ...Array(20).keys()]]);
  });
});
