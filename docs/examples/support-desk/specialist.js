// Drafts an answer, and asks a person before it refunds.
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "mq9";

async function write(attachment, task) {
  const draft = `We have read all ${(await attachment.read()).length} bytes.`;
  for (const word of draft.split(" ")) task.emit(await sleep(50, `${word} `));
  return draft;
}

async function answer({ subject, attachment }, task) {
  if (subject.includes("crash")) throw new Error("the billing system is down");
  const draft = await task.step("draft", () => write(attachment, task));
  const options = { type: "boolean", timeoutMs: 3_600_000, default: false };
  return {
    draft,
    refunded: subject.includes("refund") && (await task.ask(`Approve "${subject}"?`, options)),
  };
}

const client = await connect();
const agent = await client.agent("specialist", "Answers billing tickets and refunds", {
  maxDeliver: 2,
});
agent.work(answer, { concurrency: 4, strict: true });
for (const signal of ["SIGINT", "SIGTERM"]) process.once(signal, () => client.drain());
