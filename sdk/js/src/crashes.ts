/** Runs a function with a crash after each of its steps in turn, and reports what it repeats. */

import { invalidRequest } from "./errors.js";
import { DONE, START } from "./forms/decisions.js";
import type { Payload } from "./message.js";
import { describe } from "./reason.js";
import type { Script } from "./script.js";
import { type Outcome, Paused, Simulation } from "./simulation.js";
import type { WorkFunction } from "./workers.js";

export interface CrashScript extends Omit<Script, "crashAfterEachStep"> {
  /** Each function returns a count that the report compares: `{ mails: () => outbox.length }` */
  effects?: Record<string, () => number>;
}

/** With a crash `after` a step, `what` happened `times` times. Without one, `expected` times. */
export interface Repeat {
  what: string;
  after: string;
  times: number;
  expected: number;
}

/** The result of `simulateCrashes`. A correct function has no `repeats` and no `differences`. */
export interface CrashReport {
  /** The outcome without a crash. */
  outcome: Outcome;
  /** The points after which the worker has crashed. */
  crashes: string[];
  repeats: Repeat[];
  /** Where a replay has paused, got a warning, or returned something else than the first run. */
  differences: string[];
}

type Counts = Map<string, number>;
type Step = Outcome["steps"][number];

/** Simulate a task without a crash, and then with one after each step, and after the last line. */
export async function simulateCrashes(
  work: WorkFunction,
  payload: Payload,
  { effects = {}, ...script }: CrashScript = {},
): Promise<CrashReport> {
  if (
    Object.values(effects).some((count) => typeof count !== "function" || !Number.isFinite(count()))
  )
    throw invalidRequest("each effect needs a function that returns a count: () => outbox.length");
  const withCrashAt = (number: number) =>
    new Simulation(work, payload, { ...script, crashAfterEachStep: false }, number);
  const [outcome, expectedCounts] = await counted(withCrashAt(0), effects);
  const report: CrashReport = { outcome, crashes: [], repeats: [], differences: [] };
  const knownTexts = new Set(outcome.warnings);
  // Infinity is the last line, also if a fan-out has more rows than it had in the calm run.
  const crashNumbers = [...outcome.steps.map((_, index) => index + 1), Infinity];
  for (const number of crashNumbers) {
    const simulation = withCrashAt(number);
    const [texts, counts] = await observed(simulation, effects);
    const after = simulation.crashPoint;
    if (!after) continue; // a task that fails or is canceled has no last line
    report.crashes.push(after);
    for (const [what, times] of counts) {
      const expected = expectedCounts.get(what) ?? 0;
      if (times > expected) report.repeats.push({ what, after, times, expected });
    }
    for (const text of texts) {
      if (!knownTexts.has(text)) report.differences.push(`${text} (with a crash after ${after})`);
      knownTexts.add(text);
    }
  }
  return report;
}

/** The differences and the counts of a simulation with a crash. */
async function observed(
  simulation: Simulation,
  effects: Record<string, () => number>,
): Promise<[string[], Counts]> {
  try {
    const [{ warnings }, counts] = await counted(simulation, effects);
    return [warnings, counts];
  } catch (cause) {
    if (!simulation.crashPoint) throw cause;
    if (cause instanceof Paused) return [[cause.message], new Map([["the state paused", 1]])];
    throw new Error(`with a crash after ${simulation.crashPoint}: ${describe(cause)}`, { cause });
  }
}

/** Run the task, and count what has happened. */
async function counted(
  simulation: Simulation,
  effects: Record<string, () => number>,
): Promise<[Outcome, Counts]> {
  const meters = Object.entries(effects).map(([what, count]) => ({ what, count, before: count() }));
  const outcome = await simulation.run();
  const counts = new Map(meters.map(({ what, count, before }) => [what, count() - before]));
  const actions = [
    ...countableSteps(outcome.steps).map(({ name }) => `the step "${name}"`),
    ...outcome.subtasks.map(({ address }) => `subtasks for ${address}`),
    ...outcome.questions.map(() => "questions"),
    ...outcome.sent.map(({ address }) => `messages to ${address}`),
    `the state ${outcome.state}`,
  ];
  for (const what of actions) counts.set(what, (counts.get(what) ?? 0) + 1);
  return [outcome, counts];
}

/**
 * The steps without the rows `NAME:done` of fan-outs. Items that complete together share such a
 * row, so the number of these rows depends on timing.
 */
function countableSteps(steps: Step[]): Step[] {
  const starts = steps.filter(startsFanOut);
  const doneRows = new Set(starts.map(({ name }) => name.slice(0, -START.length) + DONE));
  return steps.filter(({ name }) => !doneRows.has(name));
}

/** The name of a timeout's row, or of a step of the program, can end in `:start` too. */
function startsFanOut({ name, result }: Step): boolean {
  const hasPlan = ["limit", "keys"].every((field) => Object.hasOwn(result ?? {}, field));
  return name.endsWith(START) && hasPlan;
}
