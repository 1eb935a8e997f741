/** Runs the programs of sdk/conformance/replay as a worker, as interpreter.py does there: `node interpreter.js URL ECHO MAILBOX...` */

import { text } from "node:stream/consumers";
import { setTimeout } from "node:timers/promises";
import { connect, RetryLater, TaskFailed, TimeoutExpired } from "mq9";

const JITTER_MS = 20;
const FEATURES = [
  ...["io", "races", "cancellation", "waits", "varying", "shared", "sets", "scopes"],
  ...["retries", "releases", "functions"],
];
const [url, echo, ...addresses] = process.argv.slice(2);
const known = new Set(); // the calls whose outcome a run has seen
const crashCounts = new Map(); // by seed
const runCounts = new Map(); // by seed
const retriedSeeds = new Set();
const lines = []; // they are printed at the end, because a write for each is slow

class Overloaded extends Error {
  constructor(path, token) {
    super(`${path} is overloaded`);
    this.path = path;
    this.token = token;
  }
}

// It always waits: I/O that only one run has is a limit of this client (docs/design/replay.md).
const jitter = () => setTimeout(Math.random() < 0.5 ? 0 : Math.random() * JITTER_MS);
const isExpected = (failure) =>
  failure instanceof Overloaded || failure instanceof TaskFailed || failure.name === "TimeoutError";

function shuffled(items) {
  const ranked = items.map((item) => ({ item, rank: Math.random() }));
  return ranked.sort((one, other) => one.rank - other.rank).map(({ item }) => item);
}

function semaphore(count) {
  const waiting = [];
  let free = count;
  return async (work) => {
    if (free-- <= 0) await new Promise((resolve) => waiting.push(resolve));
    try {
      return await work();
    } finally {
      free++;
      waiting.shift()?.();
    }
  };
}

/** One run of a program. */
class Run {
  #number;
  #release;
  #token = crypto.randomUUID();
  #news = 0;
  #hasEnded = false;

  constructor(program, task, crash) {
    Object.assign(this, { program, task, crash });
    this.#number = (runCounts.get(program.seed) ?? 0) + 1;
    this.#release = this.#number > 1 ? program.release : "none";
    runCounts.set(program.seed, this.#number);
  }

  async main() {
    try {
      await this.#run(this.program.root);
    } catch (failure) {
      if (!isExpected(failure)) throw failure;
      if (this.program.in_contract)
        throw this.program.retries ? new RetryLater(0, failure) : failure;
      this.#retryOnce(failure);
      await this.#decide("failure", failure.constructor.name);
    }
    await this.#call({ kind: "step", name: "end", path: "end", form: "input" });
    if (this.#hasEnded) await new Promise(() => {});
    this.#hasEnded = true;
  }

  #retryOnce(cause) {
    const { seed, retries } = this.program;
    if (!retries || retriedSeeds.has(seed) || this.#hasEnded) return;
    retriedSeeds.add(seed);
    this.#print("retry", "", null);
    this.#hasEnded = true;
    throw new RetryLater(0, cause);
  }

  #print(kind, path, value) {
    if (kind === "key" || !this.#hasEnded)
      lines.push(JSON.stringify([this.program.seed, this.#number, kind, path, value]));
  }

  #observe(kind, path, value) {
    if (this.#hasEnded) return;
    this.#print(kind, path, value);
    const call = `${this.program.seed} ${path}`;
    if (!known.has(call)) this.#news++;
    known.add(call);
    if (this.#news < this.program.stride) return;
    const crashes = crashCounts.get(this.program.seed) ?? 0;
    if (crashes === this.program.crashes) return;
    crashCounts.set(this.program.seed, crashes + 1);
    this.#hasEnded = true;
    this.crash();
  }

  async #run(node, signal) {
    signal?.throwIfAborted();
    if (node.first_io) await jitter();
    if (node.is_changed && this.#release === "added step")
      await this.#call({ kind: "step", name: "added", path: `${node.path}+`, form: "input" });
    await (node.children ? this.#block(node, signal) : this.#call(node, signal));
    if (node.then_io) await jitter();
    return node.path;
  }

  async #call(node, signal) {
    try {
      const value = await this.#begin(node, signal);
      this.#observe(
        { sleep: "other", signal: "signal", poll: "signal" }[node.kind] ?? "own",
        node.path,
        value,
      );
    } catch (failure) {
      if (failure instanceof Overloaded)
        this.#observe("own", node.path, [failure.path, failure.token, failure.message]);
      else if (isExpected(failure))
        this.#observe("other", node.path, [failure.constructor.name, failure.message]);
      throw failure;
    }
  }

  /** The argument that can vary. */
  #extra() {
    const sometimes = Math.random() < 1 / 3 ? this.#token : "v1";
    const values = { stable: "v1", token: this.#token, uuid: crypto.randomUUID(), sometimes };
    return values[this.program.varying];
  }

  #step({ kind, name, path, form, is_changed: isChanged }, input, options) {
    const release = this.#release;
    const work = async ({ key }) => {
      this.#print("key", path, key);
      await jitter();
      if (["flaky", "retried"].includes(kind) && Math.random() < 0.5)
        throw new Overloaded(path, Math.random());
      return [path, Math.random()];
    };
    const renamed = `new ${name}`;
    Object.defineProperty(work, "name", { value: release === "renamed function" ? renamed : name });
    return this.task.step(release === "renamed step" && isChanged ? renamed : name, work, {
      input: form === "input" ? input : undefined,
      key: release === "added key" ? path : undefined,
      ...options,
    });
  }

  #begin(node, signal) {
    const { task } = this;
    const { kind, name, path, shared = "" } = node;
    const payload = { path, shared, extra: this.#extra() };
    const step = (options) => this.#step(node, payload, options);
    const calls = {
      step,
      flaky: step,
      retried: () => step({ attempts: 2, retryDelayMs: JITTER_MS / 2 }),
      slow: () => step({ timeoutMs: JITTER_MS / 4 }),
      sleep: () => task.sleep(name, JITTER_MS * (1 + 2 * path.at(-1)), { signal }),
      signal: () => task.waitFor(name, { signal }),
      poll: () => task.waitFor(name, { timeoutMs: JITTER_MS * path.at(-1), signal }),
      question: () => task.ask(payload, { name, signal }),
      subtask: () => task.call(echo, payload, { name, signal }),
    };
    return calls[kind]();
  }

  /** Act on a choice. One that depends on I/O counts when its step is stored. */
  async #decide(path, choice) {
    await this.#call({ kind: "step", name: "decide", path: `${path}=${choice}`, form: "input" });
    this.#print("other", path, choice);
  }

  #branch(node, signal) {
    const isScoped = this.program.scoped || this.#release === "added scopes";
    const run = () => this.#run(node, signal);
    return isScoped ? this.task.branch(node.path, run) : run();
  }

  #block(node, signal) {
    const { kind, path } = node;
    const children = node.shuffled ? shuffled(node.children) : node.children;
    const run = (child) => this.#run(child, signal);
    const branch = (child) => this.#branch(child, signal);
    const consume = async (queue) => {
      for (const child of queue) await run(child);
    };
    const blocks = {
      sequence: () => consume(children),
      gather: () => Promise.all(children.map(branch)),
      semaphore() {
        const limit = semaphore(2);
        return Promise.all(
          children.map(async (child) => {
            if (child.first_io) await jitter();
            return limit(() => branch(child));
          }),
        );
      },
      queue() {
        const queue = children.values();
        return Promise.all([consume(queue), consume(queue)]);
      },
      race: async () => this.#decide(path, await Promise.race(children.map(branch))),
      select: async () => {
        const losers = new AbortController();
        const branches = children.map((child) => this.#branch(child, losers.signal));
        await this.#decide(path, await Promise.race(branches).finally(() => losers.abort()));
      },
      as_completed: async () => {
        const open = new Map(children.map((child) => [child.path, branch(child)]));
        while (open.size) {
          const winner = await Promise.race(open.values());
          open.delete(winner);
          await this.#decide(`${path}.${open.size}`, winner);
        }
      },
      except: () =>
        run(children[0]).catch((failure) =>
          isExpected(failure) ? run(children[1]) : Promise.reject(failure),
        ),
      finally: () => run(children[0]).finally(() => this.#run(children[1])),
    };
    return kind in blocks ? blocks[kind]() : this.#form(node);
  }

  /** The blocks of the contract. */
  #form({ kind, name, path, children, limit, take, ms, from_run: fromRun }) {
    const { task } = this;
    const run = (child) => this.#run(child);
    const fallbackFor = (type) => (failure) =>
      failure instanceof type ? run(children[1]) : Promise.reject(failure);
    const forms = {
      map: () => task.map(name, children, run, { limit }),
      completions: async () => {
        let place = 0;
        for await (const [, winner] of task.asCompleted(name, children, run, { limit })) {
          await this.#decide(`${path}.${++place}`, winner);
          if (place === take) break;
        }
      },
      timeout: () =>
        task.timeout(name, ms, () => run(children[0])).catch(fallbackFor(TimeoutExpired)),
      fallback: () => run(children[0]).catch(fallbackFor(TaskFailed)),
      patch: () => this.#number >= fromRun && task.patched(name) && run(children[0]),
    };
    return forms[kind]();
  }
}

/** The workers of one mailbox, one after another. */
async function serve(client, address) {
  for (;;) {
    let worker;
    await new Promise((crash) => {
      worker = client.work(address, (program, task) => new Run(program, task, crash).main());
    });
    await worker.stop();
  }
}

const client = await connect(url, {
  timeoutMs: 60_000, // a loaded machine can delay even the handshake
  logger: process.env.MQ9_DRIVER_LOG ? console : { warn() {}, error() {} },
});
client.busyMsMax = client.busyMs = client.lingerMs = 2 * JITTER_MS; // so that some waits suspend the task
console.log(JSON.stringify({ features: FEATURES }));
for (const address of addresses) serve(client, address);
await text(process.stdin);
await client.close();
if (lines.length) console.log(lines.join("\n"));
