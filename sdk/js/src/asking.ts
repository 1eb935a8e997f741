/** A question of a function: it gets a stored answer, or ends the run. snapshots.ts says how the answer reaches the next run. */

import { consentIn, onlyTests } from "./approvals.js";
import { TaskFailed } from "./errors.js";
import { checkName, inputJson, resultIn } from "./history.js";
import { type AskOptions, askFields, fits } from "./questions.js";
import { newRow } from "./replay/journal.js";
import { lastRowOf, recordOf } from "./replay/machine.js";
import type { Call, CallFields } from "./replay/matching.js";
import type { Run } from "./run.js";
import { type Asked, isSame, type Snapshot, unnamedQuestion } from "./snapshots.js";
import { jsonCopy } from "./values.js";
import { type Fields, randomHex } from "./wire.js";

const REF_BYTES = 6; // JSON keeps such a number exactly in every language

/** See `RunningTask.ask`. */
export async function ask(run: Run, given: unknown, options: AskOptions): Promise<unknown> {
  if (!run.link.current.task)
    throw new TaskFailed("nobody can answer, because the message was not sent with `submit`");
  const question = jsonCopy(given, "question"); // as the next run finds it
  const fields = askFields(options, Boolean(run.link.seal));
  run.beginWait("ask");
  const asking: Asking = { question, options, fields };
  let described = callFields(run, question, options.name);
  for (;;) {
    const { call, value } = await run.perform(described, {
      signal: options.signal,
      look: async (call) =>
        run.snapshot.answerTo(recordOf(call).began) && run.link.current.createTimeMs,
      execute: (call) => execute(run, call, asking),
      outcome: async (call) => ({ call, value: await run.value(lastRowOf(call)) }),
    });
    const answer = asking.answer ?? usableAnswer(run, value, asking);
    if (answer !== undefined) return answer;
    // Ask again, without taking the place of a later question. Format 1 has the next answer under the same key.
    const { began, isByName } = recordOf(call);
    const hasNext =
      isByName &&
      run.replay.journal.records.some((each) => !each.isClaimed && isSame(each.began, began));
    described = {
      kind: "answer",
      name: call.name,
      input: hasNext ? began.key : run.digest(began.key),
      keyed: true,
    };
  }
}

interface Asking {
  question: unknown;
  options: AskOptions;
  fields?: Fields;
  /** If it has arrived for this run. */
  answer?: unknown;
}

/** Takes the answer from the snapshot, or ends the run. */
async function execute(run: Run, call: Call, asking: Asking): Promise<void> {
  const { snapshot } = run;
  const { question, options } = asking;
  const fields = asking.fields && { ...asking.fields };
  const { began } = recordOf(call);
  for (let given = snapshot.takeAnswer(began); given; given = snapshot.takeAnswer(began)) {
    const { ref, value = {} } = given.row;
    asking.answer = usableAnswer(run, value, asking);
    if (asking.answer !== undefined) {
      given.stored = newRow("answer", began, { ref, value });
      return run.end(call, given.stored);
    }
    snapshot.answered.splice(snapshot.answered.indexOf(given), 1);
  }
  await run.beginNewWork();
  const identity = run.isDurable ? began : unnamedQuestion(run.link.first.sealedId, question);
  const asked: Asked = {
    question,
    row: newRow("answer", identity, { ref: nextRef(run, snapshot) }),
    untilMs: 0,
    fields,
  };
  if (run.isDurable && !run.link.seal)
    asked.key = run.stableKey({ ...began, name: `${began.id} ${began.name}` });
  if (run.isDurable && fields?.timeout_ms)
    keepDeadline(asked, fields, { nowMs: run.store.nowMs(), snapshot });
  return run.waits.wait({ question: asked }, undefined, options.signal);
}

/** Undefined if the answer does not fit. */
function usableAnswer(run: Run, value: Fields, { question, options }: Asking): unknown {
  const answer = structuredClone(resultIn(value)); // the row may be stored after the function has changed the answer
  const usable = options.type || options.choices ? answer : asUsed(run, question, answer);
  if (value.default) return usable ?? answer;
  return usable !== undefined && fits(usable, options) ? usable : undefined;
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

function callFields(run: Run, question: unknown, name?: string): CallFields {
  const input = run.digest(inputJson(question));
  if (name === undefined)
    return { kind: "answer", name: run.storedName("question"), input, exact: true };
  checkName(name, "ask");
  run.becomeDurable();
  return { kind: "answer", name: run.storedName(name), input, placed: true };
}

/** The record of a run that is not durable has no marks unless it needs them. */
function nextRef(run: Run, snapshot: Snapshot): number {
  if (run.isDurable) return Number.parseInt(randomHex(REF_BYTES), 16);
  return snapshot.answered.reduce((highest, { row }) => Math.max(highest, row.ref), 0) + 1;
}

/** A question that another wait has interrupted keeps its deadline. */
function keepDeadline(
  asked: Asked,
  fields: Fields,
  { nowMs, snapshot }: { nowMs: number; snapshot: Snapshot },
): void {
  const earlier = snapshot.interrupted;
  asked.untilMs = nowMs + fields.timeout_ms;
  if (!earlier?.untilMs || earlier.row.name !== asked.row.name) return;
  asked.untilMs = Math.min(asked.untilMs, earlier.untilMs);
  fields.timeout_ms = Math.max(asked.untilMs - nowMs, 1);
}
