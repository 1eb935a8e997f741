/** The schema of a question for the result of a tool that the caller runs. */

import { asSchema, type Tool } from "ai";
import { jsonIn } from "../answers.js";
import type { Schema } from "../schemas.js";

/**
 * Shows the `outputSchema` of a tool to the caller, and checks the answer without converting it.
 * With `isAccepted`, an earlier run has used the answer, so nothing is refused. @internal
 */
export async function resultSchema(tool: Tool, isAccepted: boolean): Promise<Schema | undefined> {
  if (!tool.outputSchema) return undefined;
  const declared = asSchema(tool.outputSchema);
  let json: unknown;
  try {
    json = await declared.jsonSchema;
  } catch {
    return undefined; // some types have none, such as a Date
  }
  const validate = async (answer: unknown) => {
    const asSent = await declared.validate?.(answer);
    if (!asSent || asSent.success || isErrorReport(answer)) return { value: answer };
    const meant = typeof answer === "string" ? jsonIn(answer) : undefined;
    if (meant !== undefined && (await declared.validate?.(meant))?.success) return { value: meant };
    if (isAccepted) return { value: answer };
    return { issues: Object(asSent.error).issues ?? [{ message: asSent.error.message }] };
  };
  // With other keys permitted, the report of an error does not count as a misspelled result.
  const standard = {
    version: 1,
    vendor: "mq9",
    validate,
    jsonSchema: { input: () => ({ ...Object(json), additionalProperties: true }) },
  } as const;
  return { "~standard": standard };
}

/** A chat page answers in this form if its tool has failed. */
function isErrorReport(answer: unknown): boolean {
  return typeof Object(answer).error === "string" && Object.keys(Object(answer)).length === 1;
}
