/** A question of a function: it gets a stored answer, or ends the run. snapshots.ts says how the answer reaches the next run. */

import { consentIn, onlyTests } from "./approvals.js";
import { TaskFailed } from "./errors.js";
import { type Call, checkName, inputJson, newRow, resultIn, unnamedQuestion } from "./history.js";
import { type AskOptions, askFields, fits } from "./questions.js";
import type { Run } from "./run.js";
import type { Asked, Snapshot } from "./snapshots.js";
import { jsonCopy } from "./values.js";
import { pause } from "./waits.js";
import { type Fields, randomHex } from "./wire.js";

const REF_BYTES = 6; // JSON keeps such a number exactly in every language

/** See `RunningTask.ask`. */
export async function ask(run: Run, snapshot: Snapshot, given: unknown, options: AskOptions): Promise<unknown> {
  if (!run.link.current.task) throw new TaskFailed("nobody can answer, because the message was not sent with `submit`");
  const question = jsonCopy(given, "question"); // as the next run finds it
  const fields = askFields(options, Boolean(run.link.seal));
  run.beginWait("ask");
  const call = callFor(run, question, options.name);
  for (let row = await run.find("answer", call); row; row = await run.find("answer", call)) {
    const value = await run.value(row);
    await run.flush();
    const answer = structuredClone(resultIn(value)); // the row may be stored after the function has changed the answer
    const usable = options.type || options.choices ? answer : asUsed(run, question, answer);
    if (value.default) return usable ?? answer;
    if (usable !== undefined && fits(usable, options)) return usable;
  }
  await pause(0); // a branch beside this one may begin with a step
  await run.beginNewWork();
  const asked = { question, row: newRow("answer", call, { ref: nextRef(run, snapshot) }), untilMs: 0, fields };
  if (run.isDurable && fields?.timeout_ms) keepDeadline(asked, fields, { nowMs: run.store.nowMs(), snapshot });
  return run.waits.wait({ question: asked });
}

/** The answer to a question without a type. Undefined if the function needs a yes or a no, and it is neither. */
function asUsed({ link }: Run, question: unknown, answer: unknown): unknown {
  if (!answer || answer === true) return answer ?? null;
  const consent = consentIn(answer);
  if (onlyTests(String(link.work), question)) return consent;
  if (consent === false && typeof answer === "string") {
    link.client.logger.warn(
      '`ask` returns a refusal as text, which is true in a condition: pass `type`, "boolean" or "string"',
    );
  }
  return answer;
}

function callFor(run: Run, question: unknown, name?: string): Call {
  if (name === undefined) return unnamedQuestion(run.history.secret, question);
  checkName(name, "ask");
  run.becomeDurable();
  return run.history.callWithPlace("answer", name, inputJson(question));
}

/** The record of a run that is not durable has no marks unless it needs them. */
function nextRef(run: Run, snapshot: Snapshot): number {
  if (run.isDurable) return Number.parseInt(randomHex(REF_BYTES), 16);
  return snapshot.answered.reduce((highest, { row }) => Math.max(highest, row.ref), 0) + 1;
}

/** A question that another wait has interrupted keeps its deadline. */
function keepDeadline(asked: Asked, fields: Fields, { nowMs, snapshot }: { nowMs: number; snapshot: Snapshot }): void {
  const earlier = snapshot.interrupted;
  asked.untilMs = nowMs + fields.timeout_ms;
  if (!earlier?.untilMs || earlier.row.name !== asked.row.name) return;
  asked.untilMs = Math.min(asked.untilMs, earlier.untilMs);
  fields.timeout_ms = Math.max(asked.untilMs - nowMs, 1);
}
