/** Stores the result of a function: as a value, with its files, or as an object. */

import { Parcel } from "./attachments.js";
import { type FileSource, isLocalFile, resultContent } from "./content.js";
import { isError } from "./errors.js";
import { referenceFields } from "./objects.js";
import type { SendItems } from "./sends.js";
import type { TaskLink } from "./task-link.js";

/** The result is in the request if it fits, so that also older clients can read it. */
export async function storeResult(
  link: TaskLink,
  value: unknown,
  sends?: SendItems,
): Promise<void> {
  if (isLocalFile(value)) return storeObject(link, [value.source, "bytes"], { sends });
  const parcel = new Parcel(value, "result");
  const stored = parcel.hasFiles
    ? await parcel.store(Boolean(link.seal), (source) => link.upload(source))
    : undefined;
  const result = (stored ?? parcel).value;
  const files = stored?.headers;
  const content = link.seal && resultContent(result); // sealing a very large value for nothing would block the program
  if (content && content[0].length > link.client.objects.payloadMax())
    return storeObject(link, content, { sends, files });
  try {
    await link.update({ state: "completed", result, sends }, files);
  } catch (failure) {
    if (!isError(failure, "PAYLOAD_TOO_LARGE")) throw failure;
    await storeObject(link, resultContent(result), { sends, files });
  }
}

async function storeObject(
  link: TaskLink,
  [source, type]: [FileSource, string],
  { sends, files }: { sends?: SendItems; files?: Record<string, string> },
): Promise<void> {
  const [result, headers] = referenceFields({ ...(await link.upload(source)), type });
  await link.update({ state: "completed", result, sends }, { ...headers, ...files });
}
