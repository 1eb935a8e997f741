/** The agent key: programs with the same key run the same agents, and nobody else reads their mail. */

import type { Logger } from "./connection.js";
import { invalidRequest, Mq9Error } from "./errors.js";
import { decodeText, loadNode, type Node } from "./files.js";
import { describe } from "./reason.js";
import { randomHex } from "./wire.js";

export const KEY_VARIABLE = "MQ9_AGENT_KEY";

// File systems in memory, and the layers of containers: their files end with the machine or the container.
const TEMPORARY = ["aufs", "fuse-overlayfs", "overlay", "ramfs", "tmpfs"];

let hasWarned = false; // one warning is enough for a program

/**
 * The key in the environment, or in the file that all programs of a user share. Creates this file. Without a file that outlives
 * the program, the key is empty. Throws INVALID_REQUEST if the file exists and cannot be read.
 */
export async function ownKey(logger: Logger): Promise<string> {
  try {
    const node = await loadNode();
    return node.env[KEY_VARIABLE]?.trim() || (await fileKey(node));
  } catch (failure) {
    if (failure instanceof Mq9Error) throw failure;
    if (!hasWarned) {
      const effect =
        "the mailboxes of new agents have no owner, so every client can read them, because there is no agent key";
      const advice = `Set ${KEY_VARIABLE}, or the option \`key\`, to the same secret text for all programs that run these agents`;
      logger.warn(`${effect}: ${describe(failure)}. ${advice}`);
    }
    hasWarned = true;
    return "";
  }
}

/** The key, if there is one. This creates no file. */
export async function knownKey(): Promise<string> {
  try {
    const node = await loadNode();
    return node.env[KEY_VARIABLE]?.trim() || (await readKey(node, keyFile(node)));
  } catch {
    return "";
  }
}

function keyFile({ env, path, homedir }: Node): string {
  return path.join(env.XDG_CONFIG_HOME || path.join(homedir(), ".config"), "mq9", "agent-key");
}

async function fileKey(node: Node): Promise<string> {
  const file = keyFile(node);
  const folder = node.path.dirname(file);
  const known = await readKey(node, file);
  if (known) return known;
  if (await isTemporary(node, folder))
    throw new Error(`${folder} does not outlive this container or machine`);
  await node.fs.mkdir(folder, { recursive: true });
  const draft = `${file}.${randomHex(8)}`;
  try {
    await node.fs.writeFile(draft, `${randomHex(32)}\n`, { mode: 0o600, flag: "wx", flush: true });
    await node.fs.link(draft, file); // unlike `rename`, this fails if another program has created the file
  } catch (failure) {
    if (!hasCode(failure, "EEXIST")) throw failure;
  } finally {
    await node.fs.rm(draft, { force: true });
  }
  return readKey(node, file);
}

/** An empty text if the file does not exist. */
async function readKey({ fs }: Node, file: string): Promise<string> {
  try {
    const text = decodeText(await fs.readFile(file)).trim();
    if (text.includes("\0")) throw new Error("save the file as UTF-8");
    return text;
  } catch (failure) {
    if (hasCode(failure, "ENOENT")) return "";
    throw invalidRequest(`cannot read ${file}: ${describe(failure)}`);
  }
}

function hasCode(failure: unknown, code: string): boolean {
  return (failure as { code?: unknown }).code === code;
}

/** Whether a folder, which may not exist yet, ends with the container or the machine. Only Linux says so. */
async function isTemporary({ fs, path }: Node, folder: string): Promise<boolean> {
  const mounts = decodeText(
    await fs.readFile("/proc/self/mountinfo").catch(() => new Uint8Array()),
  );
  const kinds = new Map<string, string>();
  for (const mount of mounts.split("\n").filter(Boolean)) {
    const [place = "", source = ""] = mount.split(" - ");
    kinds.set((place.split(" ")[4] ?? "").replaceAll("\\040", " "), source.split(" ")[0] ?? "");
  }
  let existing = path.resolve(folder); // a folder that does not exist is no mount
  for (let real: string | undefined; real === undefined;) {
    real = await fs.realpath(existing).catch(() => undefined);
    existing = real ?? path.dirname(existing);
  }
  while (!kinds.has(existing) && existing !== path.dirname(existing))
    existing = path.dirname(existing);
  return TEMPORARY.includes(kinds.get(existing) ?? "");
}
