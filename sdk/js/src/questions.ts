/** What a question permits as its answer, and how a caller sees it. No IO. */

import { invalidRequest } from "./errors.js";
import { LargeDecimal } from "./numbers.js";
import { checkSchema, jsonSchemaOf, type Schema } from "./schemas.js";
import { wholeMs } from "./times.js";
import { isEqual, jsonCopy, kindOf } from "./values.js";
import type { Fields } from "./wire.js";

const APPROVERS_MAX = 100; // the limit of the broker
const TYPES = {
  boolean: (value: unknown) => typeof value === "boolean",
  integer: (value: unknown) => Number.isInteger(value) || typeof value === "bigint",
  number: (value: unknown) =>
    typeof value === "number" || typeof value === "bigint" || value instanceof LargeDecimal,
  string: (value: unknown) => typeof value === "string",
  object: (value: unknown) => kindOf(value) === "Object",
  array: (value: unknown) => Array.isArray(value),
  any: () => true,
};

/** The options of `RunningTask.ask`. */
export interface AskOptions {
  /** With a name, a later run finds the answer although the wording of the question has changed. */
  name?: string;
  /** The answer must be one of these values. */
  choices?: readonly unknown[];
  /** `any` accepts each value, and returns even a refusal such as "no" as it is. */
  type?: keyof typeof TYPES;
  /** Checks and converts the answer. One that does not fit reopens the question. */
  schema?: Schema;
  /** After this time, the answer is `default`. Without a default, the task fails. */
  timeoutMs?: number;
  default?: unknown;
  /** Only these users, and members of groups such as `group:finance`, may answer. The broker enforces it. */
  approvers?: readonly string[];
  /** Withdraws the question, for example when another branch has won a race. */
  signal?: AbortSignal;
}

/** An open question of a task or one of its subtasks. */
export interface Question {
  /** The id of the question, for the option `question` of `Task.answer`. */
  id: string;
  // biome-ignore lint/suspicious/noExplicitAny: the programs define it
  value: any;
  agent: string;
  choices: unknown[];
  type: string;
  default: unknown;
  /** The deadline of the question; 0 means none. */
  deadlineMs: number;
  /** The users and groups who may answer; empty if everybody may. */
  approvers: string[];
  /** Why the agent has refused the previous answer, or "". */
  refusal: string;
  /** The JSON Schema of the answer, if the agent has sent one. */
  schema?: Record<string, unknown>;
}

/** The field `ask` of a TASK.UPDATE. Of a sealed task, the broker gets only the deadline and the approvers. Throws INVALID_REQUEST. */
export function askFields(
  { choices, type, schema, timeoutMs, default: preset, approvers }: AskOptions,
  isSealed: boolean,
): Fields | undefined {
  checkType(type);
  checkSchema(schema);
  checkApprovers(approvers);
  if (choices !== undefined && !(Array.isArray(choices) && choices.length))
    throw invalidRequest("`choices` must be an array with values");
  if (preset !== undefined && timeoutMs === undefined)
    throw invalidRequest("`default` needs `timeoutMs`");
  if (preset !== undefined && isSealed)
    throw invalidRequest("a sealed task has no `default`: the broker cannot sign an answer");
  const fields = {
    ...(!isSealed && { choices, type: type === "any" ? undefined : type }),
    schema: isSealed ? undefined : jsonSchemaOf(schema),
    timeout_ms: wholeMs(timeoutMs),
    default: preset,
    approvers: approvers && [...approvers],
  };
  return Object.values(fields).some((value) => value !== undefined) ? fields : undefined;
}

/** Throws INVALID_REQUEST. An empty list must not mean that everybody may answer. */
export function checkApprovers(approvers: unknown): void {
  if (approvers === undefined) return;
  const hasNames =
    Array.isArray(approvers) && approvers.every((each) => each && typeof each === "string");
  if (hasNames && approvers.length >= 1 && approvers.length <= APPROVERS_MAX) return;
  throw invalidRequest(
    `\`approvers\` must be an array of 1 to ${APPROVERS_MAX} users and groups, such as ["ana", "group:finance"]`,
  );
}

/** Throws INVALID_REQUEST. */
export function checkType(type: AskOptions["type"]): void {
  if (type !== undefined && !Object.hasOwn(TYPES, type))
    throw invalidRequest(`\`type\` must be one of ${Object.keys(TYPES).join(", ")}`);
}

/** The broker checks this too, unless the task is sealed. */
export function fits(answer: unknown, { choices, type }: AskOptions): boolean {
  return (
    (!type || TYPES[type](answer)) &&
    (!choices || choices.some((choice) => isEqual(jsonCopy(choice, "choices"), answer)))
  );
}

/** A question in a reply. */
export function questionFrom(fields: Fields): Question {
  const {
    id,
    question: value = null,
    agent = "",
    choices = [],
    type = "",
    deadline_ms: deadlineMs = 0,
    approvers = [],
    refusal = "",
  } = fields;
  const preset = fields.default ?? null;
  const question = {
    id,
    value,
    agent,
    choices,
    type,
    default: preset,
    deadlineMs,
    approvers,
    refusal,
  };
  return fields.schema ? { ...question, schema: fields.schema } : question;
}
