/**
 * Keeps the token counts of a model that the adapter makes stream. A server with the API of OpenAI
 * reports them in a stream only on request, and the SDK's provider for such servers does not ask by
 * default.
 */

import { isRefusal } from "../frameworks/provider-errors.js";
import type { Fields } from "../wire.js";

const withoutUsage = new WeakSet<object>(); // the models whose servers refuse `stream_options`

/** `doStream` makes the request as the program has configured it. @internal */
export async function streamWithUsage<T>(
  model: Fields,
  params: unknown,
  doStream: () => PromiseLike<T>,
): Promise<T> {
  const { config } = model;
  const isUndecided = "includeUsage" in Object(config) && config.includeUsage === undefined;
  if (!isUndecided || withoutUsage.has(model)) return doStream();
  const asking = Object.create(model, { config: { value: { ...config, includeUsage: true } } });
  try {
    return await asking.doStream(params);
  } catch (failure) {
    if (!isRefusal(failure)) throw failure;
  }
  const result = await doStream();
  withoutUsage.add(model);
  return result;
}
