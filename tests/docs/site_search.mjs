// The site's search finds each standard term. `make site-search` runs the built site's own search worker on its index.
import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";
import { runInThisContext } from "node:vm";

const SITE = new URL("../../build/site/", import.meta.url);
const WORKERS = new URL("assets/javascripts/workers/", SITE);
const RESULTS = 3;
// The types of the worker's messages.
const [SETUP, READY, QUERY, RESULT] = [0, 1, 2, 3];

// For each term, the page that explains it.
const PAGES = {
  "durable execution": "build/steps",
  replay: "reference/replay",
  compensation: "reference/steps",
  saga: "build/steps",
  suspend: "build/steps",
  "side effect": "build/steps",
  backoff: "build/tasks",
  throughput: "reference/benchmarks",
  "semantic search": "build/discovery",
  "vector search": "build/discovery",
  "full-text": "build/discovery",
  capacity: "run/operate",
  corruption: "run/operate",
  "idempotency key": "build/messages",
  ACL: "run/access",
  "least privilege": "run/access",
  "rolling upgrade": "run/upgrading",
  "graceful shutdown": "run/operate",
  backpressure: "run/operate",
  "network partition": "run/cluster",
  Raft: "run/cluster",
  Helm: "run/deploy",
  "load balancer": "run/load-balancers",
  Postgres: "start/install",
  "single sign-on": "run/access",
  telemetry: "run/security",
  retention: "reference/retention",
};

/** Send a message to the worker, as a page does, and return the data of its reply. */
async function ask(type, data, expected) {
  const reply = await new Promise((resolve) => {
    self.postMessage = resolve;
    self.onmessage({ data: { type, data } });
  });
  assert.equal(reply.type, expected);
  return reply.data;
}

const index = JSON.parse(readFileSync(new URL("search.json", SITE), "utf8"));
const worker = readdirSync(WORKERS).find((name) => /^search.*\.js$/.test(name));
globalThis.self = globalThis;
runInThisContext(readFileSync(new URL(worker, WORKERS), "utf8"));
await ask(SETUP, index, READY);

for (const [term, page] of Object.entries(PAGES)) {
  test(`"${term}" finds ${page}`, async () => {
    const { items } = await ask(QUERY, { input: term }, RESULT);
    const found = items.slice(0, RESULTS).map((item) => index.items[item.id].location);
    assert.ok(
      found.some((location) => location.split("#")[0] === `${page}.html`),
      `the first results are ${found.join(", ")}`,
    );
  });
}
