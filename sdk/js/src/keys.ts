/**
 * The keys for encryption between agents: the lines of a key file and of the list of agents.
 * docs/design/encryption.md#keys has the format.
 *
 * Only a client with keys loads this module. No error text contains a key.
 */

import type { Logger } from "./connection.js";
import { type Key, type OwnKey, ownKey, publicKey, seal, unseal } from "./envelope.js";
import { invalidRequest, noKey, notSealed } from "./errors.js";
import { decodeText, loadNode } from "./files.js";
import { NO_OWN_KEY } from "./missing-keys.js";
import { describe } from "./reason.js";

/** The form of the lines in one option of `connect`. */
interface Form<T> {
  option: string;
  prefix: string;
  /** The number of characters after the prefix. */
  length: number;
  parse(name: string, raw: Uint8Array): Promise<T>;
}

const PRIVATE: Form<OwnKey> = { option: "key", prefix: "mq9key_", length: 256, parse: ownKey };
const PUBLIC: Form<Key> = { option: "agents", prefix: "mq9pub_", length: 171, parse: publicKey };
const KEY = /mq9(?:pub|key)_|[\w-]{171}/; // people also paste a key without its prefix
const PART_OF_KEY = /mq9(?:pub|key)_|[\w-]{43}/; // the length of one secret number

/** The keys of one program, and the agents that it knows. */
export class Keyring {
  /** The last line of each name. */
  readonly byName = new Map<string, Key>();
  readonly #byPoints = new Map<string, Key>();

  /** `key` and `agents` are files or their content; both can be empty. Throws INVALID_REQUEST. */
  static async read(key: string, agents: string, logger: Logger): Promise<Keyring> {
    if (!globalThis.crypto?.subtle)
      throw noKey("browsers can encrypt only on pages from `https://` or from localhost");
    return new Keyring(
      await readKeys(key, PRIVATE, logger),
      await readKeys(agents, PUBLIC, logger),
    );
  }

  private constructor(
    readonly own: OwnKey[],
    agents: Key[],
  ) {
    for (const key of [...own, ...agents]) {
      const { name } = this.#byPoints.get(key.points.toBase64()) ?? key;
      if (name !== key.name)
        throw invalidRequest(
          `one key has two names: ${JSON.stringify(name)} and ${JSON.stringify(key.name)}`,
        );
      this.#byPoints.set(key.points.toBase64(), key);
      this.byName.set(key.name, key);
    }
    if (new Set(own.map(({ name }) => name)).size > 1)
      throw invalidRequest("the lines of a key file must have the same name");
  }

  /** The name of an agent for an error text, unless it can be a key. */
  quoted(name: string): string {
    return PART_OF_KEY.test(name) ? "this name, which looks like a key" : JSON.stringify(name);
  }

  /** The known agent whose key has this id. */
  byId(keyId: string): Key | undefined {
    return [...this.#byPoints.values()].find(({ id }) => id === keyId);
  }

  /** See envelope.ts. */
  readonly seal = seal;

  /** The name of the sender, the head and the body. Throws NOT_SEALED. */
  async unseal(keyId: string, envelope: Uint8Array): ReturnType<typeof unseal> {
    const own = this.own.find(({ id }) => id === keyId);
    if (!own) throw notSealed(NO_OWN_KEY);
    return unseal(own, (points) => this.#byPoints.get(points.toBase64()), envelope);
  }
}

/** The lines of a file, or of `source` itself if it contains a key. */
async function readKeys<T>(source: string, form: Form<T>, logger: Logger): Promise<T[]> {
  if (!source) return [];
  const isContent = KEY.test(source); // an error would show the name of a file
  const place = isContent ? `\`${form.option}\`` : source;
  const text = isContent ? source : await readFile(source, form, logger);
  const keys: T[] = [];
  for (const [index, untrimmed] of text.split(/\r\n?|\n/).entries()) {
    const line = untrimmed.trim(); // also removes a byte-order mark
    if (line && !line.startsWith("#"))
      keys.push(await parseLine(line, form, `line ${index + 1} of ${place}`));
  }
  if (!keys.length) throw invalidRequest(`${place} contains no key`);
  return keys;
}

async function readFile(
  path: string,
  { option, prefix }: Form<unknown>,
  logger: Logger,
): Promise<string> {
  try {
    const { fs, platform } = await loadNode();
    const text = decodeText(await fs.readFile(path));
    if (
      text.includes(PRIVATE.prefix) &&
      platform !== "win32" &&
      (await fs.stat(path)).mode & 0o044
    ) {
      logger.warn(`other users can read the key file ${path}: run \`chmod 600\` on it`);
    }
    return text;
  } catch (failure) {
    if (PART_OF_KEY.test(path)) {
      throw invalidRequest(
        `\`${option}\` is neither a readable text file nor \`NAME ${prefix}...\` with a complete key`,
      );
    }
    const advice = failure instanceof TypeError ? "; save the file as UTF-8" : ""; // from TextDecoder
    throw invalidRequest(`cannot read ${path}: ${describe(failure)}${advice}`);
  }
}

async function parseLine<T>(
  line: string,
  { prefix, length, parse }: Form<T>,
  place: string,
): Promise<T> {
  const start = Math.max(line.lastIndexOf(" "), line.lastIndexOf("\t")) + 1;
  const name = line.slice(0, start).trim();
  const [, encoded] = new RegExp(`^${prefix}([\\w-]{${length}})$`).exec(line.slice(start)) ?? [];
  if (!encoded || !name || KEY.test(name) || [...name].some((char) => char < " ")) {
    const isMisplaced = prefix === PUBLIC.prefix && line.includes(PRIVATE.prefix);
    const hint = isMisplaced ? "; it has a private key, which belongs only in `key`" : "";
    throw invalidRequest(`${place} is not \`NAME ${prefix}...\` with a complete key${hint}`);
  }
  return parse(name, Uint8Array.fromBase64(encoded, { alphabet: "base64url" })).catch(() => {
    throw invalidRequest(`${place} has a damaged key`);
  });
}
