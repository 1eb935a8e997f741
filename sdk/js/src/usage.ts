/** What calls of language models have used. Steps report it, and the broker adds it up for each task and its subtasks. */

import { invalidRequest } from "./errors.js";
import type { Fields } from "./wire.js";

const TOKENS_MAX = 2 ** 32 - 1;
const MODEL_CHARS_MAX = 64; // below the limit of a name, in any script

/** The tokens of one model call. */
export interface Tokens {
  inputTokens?: number;
  outputTokens?: number;
}

export interface Usage extends Required<Tokens> {
  modelCalls: number;
}

export interface ModelCall extends Required<Tokens> {
  model: string;
}

/** Throws INVALID_REQUEST. */
export function modelCall(model: string, { inputTokens = 0, outputTokens = 0 }: Tokens): ModelCall {
  for (const count of [inputTokens, outputTokens]) {
    const isValid = Number.isInteger(count) && count >= 0 && count <= TOKENS_MAX;
    if (!isValid)
      throw invalidRequest(`a number of tokens must be a whole number from 0; it is ${count}`);
  }
  return { model: String(model), inputTokens, outputTokens };
}

/** The usage fields for the row of a step. The broker gets no name of a sealed task. */
export function usageFields(calls: ModelCall[], { isSealed }: { isSealed: boolean }): Fields {
  const sum = (name: keyof Tokens) => calls.reduce((total, each) => total + each[name], 0);
  const names = [...new Set(calls.map((each) => each.model))].filter(Boolean).join(", ");
  return {
    model: (!isSealed && [...names].slice(0, MODEL_CHARS_MAX).join("")) || undefined,
    usage: {
      model_calls: calls.length,
      input_tokens: sum("inputTokens"),
      output_tokens: sum("outputTokens"),
    },
  };
}

/** The fields for a task or a step in a reply. */
export function usageIn({ usage, model }: Fields): { usage?: Usage; model?: string } {
  if (!usage) return {};
  const counted = {
    modelCalls: usage.model_calls,
    inputTokens: usage.input_tokens,
    outputTokens: usage.output_tokens,
  };
  return model ? { usage: counted, model } : { usage: counted };
}
