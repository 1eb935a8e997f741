/** Files of the program. Only Node.js, Deno and Bun have them. */

/** The parts of Node.js that the client needs. */
export interface Node {
  env: Record<string, string | undefined>;
  platform: string;
  fs: {
    link(from: string, to: string): Promise<void>;
    mkdir(path: string, options: object): Promise<unknown>;
    open(path: string | URL, flags: string): Promise<FileHandle>;
    readFile(path: string): Promise<Uint8Array>;
    realpath(path: string): Promise<string>;
    rename(from: string, to: string): Promise<void>;
    rm(path: string, options: object): Promise<void>;
    stat(path: string | URL): Promise<{ mode: number; isDirectory(): boolean }>;
    writeFile(path: string, text: string, options: object): Promise<void>;
  };
  path: {
    dirname(path: string): string;
    join(...parts: string[]): string;
    resolve(path: string): string;
  };
  homedir(): string;
}

interface FileHandle {
  close(): Promise<void>;
  createReadStream(options: object): AsyncIterable<Uint8Array>;
  sync(): Promise<void>;
  writeFile(chunks: AsyncIterable<Uint8Array>): Promise<void>;
}

export async function loadNode(): Promise<Node> {
  const { process } = globalThis as {
    process?: Pick<Node, "env" | "platform"> & { versions?: { node?: string } };
  };
  if (!process?.versions?.node) throw new Error("browsers have no files");
  const [fs, path, { homedir }] = await Promise.all([
    import(/* webpackIgnore: true */ "node:fs/promises" as string),
    import(/* webpackIgnore: true */ "node:path" as string),
    import(/* webpackIgnore: true */ "node:os" as string),
  ]);
  return { env: process.env, platform: process.platform, fs, path, homedir };
}

/** An environment variable, unless it is empty. Browsers have none. */
export function variable(name: string): string | undefined {
  return (globalThis as { process?: Partial<Node> }).process?.env?.[name] || undefined;
}

/** What the attempts of a task call this program. */
export function workerName(): string {
  const { process } = globalThis as {
    process?: { pid?: number; getBuiltinModule?(name: string): { hostname(): string } };
  };
  if (!process?.pid) return "browser";
  const os = "Deno" in globalThis ? undefined : process.getBuiltinModule?.("node:os"); // Deno would ask for a permission
  return `${os?.hostname() ?? variable("HOSTNAME") ?? "unknown"}:${process.pid}`;
}

/** The text of a file without its byte-order mark. Editors also write UTF-16. */
export function decodeText(data: Uint8Array): string {
  const mark = ((data[0] ?? 0) << 8) | (data[1] ?? 0);
  const encoding = mark === 0xfffe ? "utf-16le" : mark === 0xfeff ? "utf-16be" : "utf-8";
  return new TextDecoder(encoding, { fatal: true }).decode(data);
}
