/** A program for browsers: a worker and its caller. It posts the result, or the error, to the server of the page. */

import { connect, FileResult } from "mq9";
import { KEY } from "./key.js";

async function main() {
  const client = await connect(new URLSearchParams(location.search).get("url"), { key: KEY });
  const box = await client.mailboxCreate();
  client.work(box, (text) => text.toUpperCase());
  const task = await client.submit(box.sendAddress, "hello");
  const sealed = await client.submit(box.sendAddress, "hello", { sealFor: "tester" });
  const result = await task.result();
  if ((await sealed.result()) !== result) throw new Error("the sealed task has another result");
  const files = await client.mailboxCreate();
  client.work(files, (_, { message }) => new FileResult(message.open()), { loadInput: false });
  const text = "large ".repeat(200_000);
  const copy = await client.submitFile(files.sendAddress, new Blob([text]), { sealFor: "tester" });
  if ((await new Response(await copy.openResult()).text()) !== text)
    throw new Error("the copy of the file differs");
  await client.drain();
  return result;
}

const text = await main().catch(String);
await fetch("/result", { method: "POST", body: text });
