/** Checks values with a Standard Schema (https://standardschema.dev), such as one of zod. */

import { invalidRequest, RequestError } from "./errors.js";
import type { RunningTask } from "./running-task.js";
import { type Gap, gapsIn, misspellingsIn, schemaLike } from "./unknown-keys.js";
import { isEqual, placeOf, type Untyped } from "./values.js";
import type { WorkFunction } from "./workers.js";

const SCHEMA_CHARS_MAX = 16 * 1024; // the broker drops a larger one
const TARGET = "draft-2020-12";
const HIDDEN_DEFAULT = "x-mq9-hidden-default"; // a form then asks for a value
const WARNINGS_MAX = 1000; // senders choose the keys
const ISSUES_SHOWN = 5; // the reason of a task is short

/** The JSON Schemas of the inputs of functions that `typed` has returned. @internal */
export const inputSchemas = new WeakMap<object, Record<string, unknown> | undefined>();

/** A Standard Schema, version 1. It accepts an `Input`, and returns an `Output`. */
export interface Schema<Output = unknown, Input = unknown> {
  readonly "~standard": {
    readonly version: 1;
    readonly vendor: string;
    readonly validate: (value: unknown) => Validation<Output> | Promise<Validation<Output>>;
    readonly types?: { readonly input: Input; readonly output: Output } | undefined;
  };
}

type Validation<Output> =
  | { readonly value: Output; readonly issues?: undefined }
  | { readonly issues: readonly SchemaIssue[] };

export interface SchemaIssue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

/** The option of a call that checks and converts the value which it returns. */
export interface WithSchema<Output = unknown> {
  schema: Schema<Output>;
}

/** A value does not fit its schema. If a function ends with this error, its task fails at once. */
export class InvalidValue extends RequestError {
  override name = "InvalidValue";

  /** `what` is the name of the value, such as `input`. */
  constructor(
    what: string,
    readonly issues: readonly SchemaIssue[],
  ) {
    const texts = issues.slice(0, ISSUES_SHOWN).map(({ message, path = [] }) => {
      const keys = Array.from(path, (each) => (typeof each === "object" ? each.key : each));
      return `${placeOf(what, keys)}: ${message}`;
    });
    if (issues.length > ISSUES_SHOWN) texts.push(`and ${issues.length - ISSUES_SHOWN} more`);
    super("INVALID_REQUEST", `the ${what} does not fit its schema: ${texts.join("; ")}`);
  }
}

/**
 * A function whose input and result are checked: `agent.work(typed({ input: Order }, bill))`
 *
 * A value that does not fit fails the task at once, with the name of the field.
 */
export function typed<Input = Untyped, Result = unknown, const Returned extends Result = Result>(
  schemas: { input?: Schema<Input>; result?: Schema<unknown, Result> },
  work: (input: NoInfer<Input>, task: RunningTask) => Returned | PromiseLike<Returned>,
): WorkFunction {
  const { input, result, ...others } = schemas;
  if ("~standard" in schemas || Object.keys(others).length || typeof work !== "function")
    throw invalidRequest("`typed` needs schemas and a function: typed({ input, result }, work)");
  checkSchema(input);
  checkSchema(result);
  const checking = async (given: unknown, task: RunningTask) => {
    const value = await checked(input, given, "input");
    return checked(result, await work(value as Input, task), "result");
  };
  inputSchemas.set(checking, jsonSchemaOf(input, withoutPrivateText));
  // The rules for an answer without a type must see the function of the program.
  return Object.assign(checking, { toString: () => String(work) });
}

/** The schema of an input is published unasked, and a default with free text can be an API key. */
function withoutPrivateText(key: string, part: Untyped): unknown {
  const preset = key === "properties" ? undefined : part?.default;
  const canHaveText = preset && ["string", "object"].includes(typeof preset);
  if (!canHaveText || part.enum) return part;
  return { ...part, default: undefined, [HIDDEN_DEFAULT]: true };
}

/** What Standard JSON Schema adds to a Standard Schema. */
interface WithJsonSchema {
  jsonSchema?: { input(options: { target: string; libraryOptions?: object }): unknown };
}

/** The JSON Schema of what a schema accepts, for forms, if its library offers one. @internal */
export function jsonSchemaOf(
  schema: Schema | undefined,
  replacer?: (key: string, value: Untyped) => unknown,
): Record<string, unknown> | undefined {
  const converter = (schema?.["~standard"] as WithJsonSchema | undefined)?.jsonSchema;
  if (!converter) return undefined;
  try {
    const json = JSON.stringify(converter.input({ target: TARGET }), replacer);
    return json.length <= SCHEMA_CHARS_MAX ? JSON.parse(json) : undefined;
  } catch {
    return undefined; // some types have none, such as a Date
  }
}

const completeSchemas = new WeakMap<Schema, Record<string, unknown> | undefined>();

/** The gaps of a value that a schema has accepted. Only its JSON Schema names the fields. @internal */
export function gapsFor(schema: Schema, value: unknown): Gap[] {
  if (typeof value !== "object" || value === null) return [];
  const complete = completeSchemaOf(schema);
  return complete ? gapsIn(value, complete) : [];
}

const warnedKeys = new Set<string>();

/** Warn once of each ignored key that is another spelling of a field which keeps its default. */
function warnOfMisspellings(schema: Schema, value: unknown, output: unknown, what: string): void {
  if (typeof value !== "object" || value === null) return;
  for (const gap of gapsIn(value, completeSchemaOf(schema) ?? schemaLike(output))) {
    const at = (root: unknown, name: string) =>
      [...gap.path, name].reduce((part: Untyped, key) => part?.[key], root);
    for (const { field, key } of misspellingsIn(gap)) {
      const isTaken = isEqual(at(output, field), at(value, key)); // the schema may rename it
      if (isTaken || warnedKeys.has(key) || warnedKeys.size >= WARNINGS_MAX) continue;
      warnedKeys.add(key);
      const place = placeOf(what, gap.path);
      console.warn(
        `mq9: the schema ignores "${key}" in ${place}, and its field "${field}" is missing: use one spelling`,
      );
    }
  }
}

function completeSchemaOf(schema: Schema): Record<string, unknown> | undefined {
  if (!completeSchemas.has(schema)) completeSchemas.set(schema, converted(schema));
  return completeSchemas.get(schema);
}

function converted(schema: Schema): Record<string, unknown> | undefined {
  const converter = (schema["~standard"] as WithJsonSchema).jsonSchema;
  try {
    // With this option, zod describes the other fields of an object that contains a Date.
    const libraryOptions = { unrepresentable: "any" };
    return converter?.input({ target: TARGET, libraryOptions }) as Record<string, unknown>;
  } catch {
    return undefined;
  }
}

/** Throws INVALID_REQUEST. */
export function checkSchema(schema: Schema | undefined): void {
  if (schema !== undefined && typeof schema?.["~standard"]?.validate !== "function")
    throw invalidRequest("a schema must be a Standard Schema, such as one of zod 3.24 or newer");
}

/** The output of the schema, or why it has none. */
export async function validated(
  schema: Schema,
  value: unknown,
  what: string,
): Promise<{ value: unknown } | InvalidValue> {
  const validation = await schema["~standard"].validate(value);
  if (validation.issues) return new InvalidValue(what, validation.issues);
  warnOfMisspellings(schema, value, validation.value, what);
  return validation;
}

/** The output of the schema, or without one the value. Throws InvalidValue. */
export async function checked(
  schema: Schema | undefined,
  value: unknown,
  what: string,
): Promise<unknown> {
  if (!schema) return value;
  const validation = await validated(schema, value, what);
  if (validation instanceof InvalidValue) throw validation;
  return validation.value;
}
