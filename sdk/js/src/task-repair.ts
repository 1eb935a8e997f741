/** The details of a pause, and the corrected input of a task. See docs/reference/tasks.md. */

import { Parcel } from "./attachments.js";
import type { CommandClient } from "./commands.js";
import { noKey } from "./errors.js";
import type { Payload } from "./message.js";
import type { CallOptions } from "./retry.js";
import { newHead, type TaskSeal } from "./sealing.js";
import { asciiJson } from "./values.js";
import { type Fields, header, SEALED } from "./wire.js";

/** `accept`: the call gets the recorded outcome, and does not run. `run`: it runs as a new call. */
export type Decision = "accept" | "run";

/** Why a replay has paused a task. Only clients that may receive from the mailbox get it. */
export interface Pause {
  /** The recorded call, and the call that the function has made instead. */
  expected: string;
  actual: string;
  /** The version of the worker. */
  version: string;
  /** What `Task.decide` permits for this pause. */
  decisions: Decision[];
}

export interface RetryOptions extends CallOptions {
  /** Forget the first step with this name or number, and all later ones; with "", all. */
  fromStep?: string | number;
  /**
   * A new input; null is one. Recorded steps have results for the old input, so a task that has
   * any needs either `fromStep` or `keepSteps`.
   */
  input?: Payload;
  /** With `input`: reuse all steps that have finished. */
  keepSteps?: boolean;
}

/** The pause in the field `waiting` of a reply. */
export function pauseIn(waiting?: Fields): Pause | null {
  if (waiting?.expected === undefined) return null;
  const { expected, actual = "", version = "", decisions = [] } = waiting;
  return { expected, actual, version, decisions };
}

/** A task at its current address. */
interface CorrectedTask {
  address: string;
  name: string;
  seal?: TaskSeal;
  /** The old input, as TASK.GET returns it. */
  oldInput?: Fields;
}

/** Upload, encode and seal an input as `submit` does. `steps` says which recorded steps stay. */
export async function sendCorrection(
  client: CommandClient,
  { address, name, seal, oldInput }: CorrectedTask,
  { input, steps }: { input: Payload; steps: Fields },
  { timeoutMs, signal }: CallOptions,
): Promise<void> {
  // The broker refuses a plain input for a sealed task too, but only after it has seen it.
  if (!seal && header(oldInput?.headers ?? {}, SEALED) !== undefined)
    throw noKey("the task is sealed: a new input needs the complete id that `submit` has returned");
  const options = { timeoutMs, signal, sealFor: seal?.agent };
  const { value, headers } = await client.storeFiles(address, new Parcel(input, "input"), options);
  await client.postCorrection([address, name], value, options, {
    headers: { ...headers, "mq9-retry": asciiJson(steps, "fromStep") },
    // The rows and the result of a sealed task refer to the id of its first envelope.
    head: seal && newHead("message", seal.address, seal.id),
  });
}
