/** Tests of replay with the idioms of JavaScript. They need the broker at MQ9_URL. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { after, describe, test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { inspect } from "node:util";
import { connect, RetryLater, TaskFailed } from "mq9";
import { restoredError, storedError } from "../dist/esm/stored-errors.js";
import { client, DAY_MS, DEADLINE, QUIET, start, twice, until } from "./replaying.js";

// The tests can delay a handshake beyond the time that the broker allows for it.
const quick = await connect(undefined, DEADLINE);
const elsewhere = await import("../dist/esm/index.js"); // as another process, it knows no class
const other = await elsewhere.connect(undefined, { ...DEADLINE, logger: QUIET });
after(() => Promise.all([quick.close(), other.close()]));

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

  test("another winner gets no outcome of the recorded one before the pause", async () => {
    const bookings = [];
    const { task } = await start(async (task, run) => {
      const losers = new AbortController();
      const offer = async (name) => {
        await task.step("offer", () => name);
        if (name !== (run === 1 ? "ann" : "bob")) await once(losers.signal, "abort");
        else if (run === 1) await setTimeout(100);
        return name;
      };
      const offers = ["ann", "bob"].map((name) => task.branch(name, () => offer(name)));
      const winner = await Promise.race(offers);
      const booking = task.step("book", () => winner, { input: winner });
      losers.abort();
      bookings.push([winner, await booking]);
      throw new RetryLater(0);
    });
    await until(task, "paused");
    assert.deepEqual(bookings, [["ann", "ann"]]);
  });

  test("after `run` for an inserted call, the owner pauses only if it has a token", async () => {
    for (const hasToken of [false, true]) {
      const paid = [];
      const { task } = await start(async (task, run) => {
        const token = hasToken ? run : 0;
        for (const payee of run === 1 ? ["ann"] : ["fee", "ann"])
          await task.step("pay", () => paid.push(payee), { input: { payee, token } });
        if (run === 1) throw new RetryLater(0);
      });
      for (const decision of hasToken ? ["run", "accept"] : ["run"]) {
        const status = await until(task, "paused");
        assert.match(JSON.stringify(status), /replays\.js:\d+/);
        await task.decide(decision, { generation: status.generation });
      }
      await task.result(DEADLINE);
      assert.deepEqual(paid, ["ann", "fee"]);
    }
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

  test("a question and its rival do not block each other", async () => {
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
        for (let turn = task.snapshot ?? 0; turn < 20;) {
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

  test("a pause names the argument and the line, and a timestamp alone pauses nothing", async () => {
    let payments = 0;
    const pay = (task, input) => task.step("pay", () => ++payments, { input });
    const echo = await client.mailboxCreate();
    client.work(echo, () => "done");
    const { box, task } = await start(async (task, run) => {
      await pay(task, { invoice: 1, run });
      await task.call(echo, { invoice: 1, run });
      throw new Error("crash");
    });
    await until(task, "paused");
    const name = task.id.split("/").at(-1);
    const { waiting } = await client.command("TASK.GET", [box.address, name], { why: true });
    assert.match(waiting.actual, /^subtask .* at replays.js:\d+, which differs in `payload.run`$/);
    assert.deepEqual([payments, (await task.tree()).length], [1, 2]);
  });

  test("a renamed step pauses, and a step with a changed function replays", async () => {
    const effects = [];
    const pay = (what) => effects.push(what);
    const works = [() => pay("first"), () => pay("first"), () => pay("third")];
    const release = (name, work) => async (_, task) => [
      await task.step(name, work),
      await task.waitFor("shipped"),
    ];
    const { box, worker, task } = await start((task) => release("pay", works[0])("", task));
    await until(task, "signal");
    await worker.drain();
    await task.signal("shipped");
    client.work(box, release("charge", works[1]));
    assert.match((await until(task, "paused")).waiting, /under another name/);
    client.work(box, release("pay", works[2]));
    assert.deepEqual([await task.result(DEADLINE), effects], [[1, true], ["first"]]);
  });

  test("an untyped no that becomes false gets a notice", async () => {
    const box = await client.mailboxCreate();
    client.work(box, async (_, task) => ((await task.ask("Pay?", { name: "pay" })) ? 1 : 0));
    const task = await client.submit(box, "go");
    await until(task, "answer");
    await task.answer("no");
    assert.equal(await task.result(DEADLINE), 0);
    const notices = (await task.steps()).filter((each) => each.kind === "warning");
    assert.deepEqual(
      notices.map((each) => each.name),
      ["pay"],
    );
    assert.match(notices[0].error, /task.approve/);
  });

  test("a refusal that has paused its task is a no for the corrected release", async () => {
    const askRefund = (task, options) => task.ask("Refund?", options);
    const refund = async (task, options) => ((await askRefund(task, options)) ? "paid" : "kept");
    const { box, task } = await start((task) => refund(task));
    await until(task, "answer");
    await task.answer("no");
    assert.match((await until(task, "paused")).waiting, /is a refusal/);
    client.work(box, (_, task) => refund(task, { type: "boolean" }));
    assert.equal(await task.result(DEADLINE), "kept");
  });

  test("a result without JSON is stored, and pauses only a replay that uses it", async () => {
    let reads = 0;
    const read = (task) =>
      task.step("read", () => ({ count: ++reads, ratio: Number.NaN, tags: new Set(["a"]) }));
    const { box, task } = await start(async (task) => {
      await task.progress((await read(task)).tags.size);
      await task.waitFor("go");
    });
    await until(task, "signal");
    const warning = (await task.steps()).find(({ kind }) => kind === "warning");
    assert.match(warning.error, /result.tags \(Set\)/);
    await task.signal("go");
    assert.match((await until(task, "paused")).waiting, /lacks result.tags/);
    client.work(box, async (_, task) => {
      const { count, ratio } = await read(task);
      return [count, Number.isNaN(ratio), await task.waitFor("go")];
    });
    assert.deepEqual([await task.result(DEADLINE), reads], [[1, true, true], 1]);
  });

  test("a renamed error class selects no other handler", async () => {
    const effects = [];
    const order = (Declined) => async (task) => {
      const failure = await task
        .step("pay", () => Promise.reject(new Declined()))
        .catch((failure) => failure);
      const name = failure instanceof Declined ? "remind" : "cancel";
      await task.step(name, () => effects.push(name), { input: name });
      await task.waitFor("go");
    };
    const { box, worker, task } = await start(order(class CardDeclined extends Error {}));
    await until(task, "signal");
    await worker.drain();
    await task.signal("go");
    other.work(box, (_, task) => order(class PaymentDeclined extends Error {})(task));
    const { waiting } = await until(task, "paused");
    assert.deepEqual([/CardDeclined is gone/.test(waiting), effects], [true, ["remind"]]);
  });

  test("a fallback after a sleep keeps the error of an item", async () => {
    const tries = [];
    const decline = () => Promise.reject(new Error(`declined in try ${tries.push("card")}`));
    const { task } = await start((task, run) =>
      task.map("orders", [1], async () => {
        await task.step("card", decline).catch(() => task.sleep("pause", 1));
        await task.step("wallet", () => tries.push("wallet"));
        if (run === 1) throw new RetryLater(0);
      }),
    );
    await task.result(DEADLINE);
    assert.deepEqual(tries, ["card", "wallet"]);
  });

  test("a key with another input gets a notice, and pauses no strict worker", async () => {
    const notices = async (...amounts) => {
      const bill = async (task) => {
        for (const input of amounts) await task.step("charge", () => input, { key: "ann", input });
      };
      const { task } = await start(bill, { strict: true });
      await task.result(DEADLINE);
      return (await task.steps()).filter(({ error }) => /"charge" reuses a `key`/.test(error));
    };
    assert.deepEqual([(await notices(5, 70)).length, (await notices(5, 5)).length], [1, 0]);
  });

  test("a signal that cannot fire is reported, unless it ends a race", async () => {
    const warnings = async (work) => {
      const { task } = await start(work);
      await until(task, "signal");
      return (await task.steps()).filter(({ kind }) => kind === "warning").length;
    };
    const limited = (task) => task.waitFor("paid", { signal: AbortSignal.timeout(DAY_MS) });
    const raced = (task, _, { signal } = new AbortController()) =>
      Promise.race([task.waitFor("paid", { signal }), task.waitFor("canceled", { signal })]);
    const durable = (task) =>
      task.timeout("day", DAY_MS, ({ signal }) => task.waitFor("paid", { signal }));
    assert.deepEqual(await Promise.all([limited, raced, durable].map(warnings)), [1, 0, 0]);
  });
});
