// jetstream_suites.py loads this before the tests of nats.js. A test fails, and the others of its file go on, if it
// does not end, or if a promise is rejected without a handler. A test that skips itself does not count as passed.

import process from "node:process";

const LIMIT_MS = 40_000;
let fail = () => {};

const write = process.stdout.write.bind(process.stdout);
process.stdout.write = (text, ...rest) => {
  if (String(text).includes("skipping test")) fail(new Error(text));
  return write(text, ...rest);
};

globalThis.addEventListener("unhandledrejection", (event) => {
  event.preventDefault();
  fail(event.reason);
});

const limited = (run) => (context) => {
  let timer;
  return new Promise((resolve, reject) => {
    fail = reject;
    timer = setTimeout(() => reject(new Error("the test did not end")), LIMIT_MS);
    Promise.resolve(run(context)).then(resolve, reject);
  }).finally(() => clearTimeout(timer));
};

const test = Deno.test;
Deno.test = Object.assign(
  (...parts) => test(...parts.map((part) => (typeof part === "function" ? limited(part) : part))),
  test,
);
