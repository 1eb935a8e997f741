/** Sends the files in the input or the result of a task: each becomes a reference in the JSON. objects.ts reads them. */

import { Attachment, discard, type FileSource, isLocalFile } from "./content.js";
import { invalidRequest } from "./errors.js";
import { Mailbox } from "./mailbox.js";
import { FLOAT_MARK } from "./numbers.js";
import { clusterOf, type Reference, referenceFields } from "./objects.js";
import { bytesOf, encodeJson, Json } from "./values.js";
import { FILES } from "./wire.js";

const FILES_MAX = 32; // the limit of the broker
const PLACE = "\0"; // of a file in the text: JSON never contains this character

/** A value whose files are at the broker. */
export interface Stored {
  value: unknown;
  headers: Record<string, string>;
  /** With files: a text that is the same for equal content, although each upload has another id. */
  identity?: string;
}

/** A value, encoded once, and its files. */
export class Parcel {
  readonly value: unknown;
  readonly #places: object[] = []; // a file can be in several places

  /** `name` is what an error calls the value. */
  constructor(value: unknown, name: string) {
    const isBytes = bytesOf(value) || value instanceof Blob || isLocalFile(value);
    const isPlain =
      typeof value !== "object" || isBytes || value instanceof Mailbox || value instanceof String;
    const writeFile = (file: object) => {
      this.#places.push(file);
      return PLACE;
    };
    this.value = isPlain ? value : new Json(encodeJson(value, name, { writeFile }));
  }

  get hasFiles(): boolean {
    return this.#places.length > 0 || isLocalFile(this.value);
  }

  /**
   * Upload the files in the fields. A received one stays where it is, unless only one of its two
   * tasks is sealed, or `recipient` is in another cluster than the file.
   */
  async store(
    isSealed: boolean,
    upload: (source: FileSource) => Promise<Reference>,
    recipient = "",
  ): Promise<Stored> {
    const files = new Map(
      this.#places.map((item) => [
        item,
        item instanceof Blob ? new Attachment(item) : (item as Attachment),
      ]),
    );
    const references = new Map<unknown, Reference>();
    try {
      const count = new Set([...files.values()].map((file) => file.reference?.id ?? file)).size;
      if (count > FILES_MAX)
        throw invalidRequest(`a value can contain up to ${FILES_MAX} files, not ${count}`);
      for (const [item, { reference, source, name, mediaType }] of files) {
        const isUsable =
          reference &&
          Boolean(reference.key) === isSealed &&
          clusterOf(reference.mailbox) === clusterOf(recipient);
        const stored = isUsable ? reference : await upload(source);
        const labels = { name: name || undefined, media_type: mediaType || undefined };
        references.set(item, {
          ...stored,
          type: undefined,
          key: stored.key || undefined,
          ...labels,
        });
      }
    } finally {
      for (const { source } of files.values()) discard(source);
    }
    const fill = (write: (reference: Reference) => unknown) => {
      const texts = this.#places
        .map((item) => encodeJson(write(references.get(item) as Reference), ""))
        .values();
      return (this.value as Json).text.replaceAll(PLACE, () => texts.next().value as string);
    };
    const entries = new Set(
      [...references.values()].map(({ id, parts, mailbox }) => `${id} ${parts} ${mailbox}`),
    );
    return {
      value: new Json(fill((reference) => referenceFields(reference)[0])),
      headers: { [FILES]: [...entries].join(",") },
      identity: fill(({ sha256 }) => sha256).replaceAll(FLOAT_MARK, ""),
    };
  }
}
