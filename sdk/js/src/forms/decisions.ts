/**
 * Records the decisions of the forms. Each one is a step whose work belongs to the client.
 *
 * A form turns whatever depends on timing into an outcome, and acts only in reaction to it. So its
 * replay needs no inference. docs/design/replay.md has the rows.
 */

import { invalidRequest } from "../errors.js";
import { checkName } from "../history.js";
import { KEY_BYTES_MAX } from "../limits.js";
import { type Call, recordOf } from "../replay/calls.js";
import { newRow, type Row } from "../replay/journal.js";
import { lastRowOf } from "../replay/machine.js";
import type { Run } from "../run.js";

export const START = ":start"; // the suffix of the first row of a fan-out or a timeout
export const DONE = ":done"; // the suffix of the rows that record which items have completed
const ID_DIGITS = 12;

type Choose<T> = (id: string) => T | Promise<T>;

interface DecisionOptions {
  key?: string;
  /** A time, an id or a seed. Such calls of different branches are twins, and swap no results. */
  isValue?: boolean;
}

/** The recorded error of a fan-out. `item` is null if the loop over its results has failed. */
export class FanOutFailed extends Error {
  constructor(readonly item: number | null) {
    super(item === null ? "the loop has failed" : `item ${item} has failed`);
  }
}

/**
 * Whether the forms can store rows. They cannot inside a step, or for a message that is no task.
 */
export function canRecord(run: Run): boolean {
  return Boolean(run.link.current.task) && !run.step;
}

/** Throws INVALID_REQUEST unless the name leaves space for the suffixes of its rows. */
export function checkFormName(name: string, call: string): void {
  checkName(name, call);
  const bytesMax = KEY_BYTES_MAX - START.length;
  if (new TextEncoder().encode(name).length > bytesMax)
    throw invalidRequest(`the name of \`${call}\` can have ${bytesMax} bytes`);
}

/**
 * Return the recorded decision, or else record the JSON that `choose` returns.
 *
 * `choose` gets an id that no other call of the task has. Unlike the function of a step, it does
 * not count as work, so the task can be suspended while it waits. If it throws FanOutFailed, that
 * is recorded and replayed like the error of a step.
 */
export async function decide<T>(
  run: Run,
  name: string,
  choose: Choose<T>,
  { key, isValue = false }: DecisionOptions = {},
): Promise<T> {
  if (!canRecord(run)) return choose(name);
  run.becomeDurable();
  const keyed = key !== undefined;
  // Only the coordinator of a fan-out has keys, and it reacts to no error.
  const reactions = keyed && { reactsTo: [], joins: false };
  const unseen = isValue ? {} : undefined;
  const decision = run.perform(
    { ...run.describe("step", name, key), keyed, unseen, isDecision: true, isValue, ...reactions },
    {
      async execute(call) {
        await run.beginNewWork();
        const row = await chosenRow(run, call, choose);
        await run.beginNewWork();
        await run.end(call, row);
      },
      async outcome(call) {
        const row = lastRowOf(call);
        const value = await run.value(row);
        if (row.kind === "failure") throw new FanOutFailed(value.item);
        return value.result as T;
      },
    },
  );
  return run.forFunction(decision);
}

async function chosenRow<T>(run: Run, call: Call, choose: Choose<T>): Promise<Row> {
  const { began } = recordOf(call);
  try {
    const result = await choose(run.stableKey(began).slice(0, ID_DIGITS));
    return newRow("step", began, { value: { result } });
  } catch (failure) {
    if (!(failure instanceof FanOutFailed)) throw failure;
    return newRow("failure", began, { value: { item: failure.item }, error: failure.message });
  }
}

/** The time of the task: that of its broker, except that a sealed task trusts none. */
export function clockMs({ link, store }: Run): number {
  return link.seal ? Date.now() : store.nowMs();
}

/**
 * Returns the time of the task, and first asks the broker for it if no reply has told it to this
 * run.
 */
export async function synchronizedClockMs(run: Run): Promise<number> {
  const { link, store, waits } = run;
  if (link.current.task && !link.seal && !store.hasJournal)
    store.onReply(await waits.work(() => link.read("TASK.STEPS", link.name, { limit: 1 })));
  return clockMs(run);
}
