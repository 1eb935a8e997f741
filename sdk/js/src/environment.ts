/** Credentials from the environment. They go only to the servers that the environment names, or to the default one. */

import type { ConnectOptions } from "./connection.js";
import { readAscii } from "./credentials.js";
import { variable } from "./files.js";
import { DEFAULT_URL, serverList } from "./servers.js";

/** The options, with what the program has not set. */
export async function withEnvironment(
  servers: string | string[],
  options: ConnectOptions,
): Promise<ConnectOptions> {
  const hasUser = serverList(servers).some(({ user }) => user);
  if (!contains(variable("MQ9_URL") ?? variable("NATS_URL") ?? DEFAULT_URL, servers))
    return options;
  const hasOwn =
    hasUser ||
    options.token ||
    options.user ||
    options.password ||
    options.credentials ||
    options.tls?.cert;
  const complete = { ...options, tenant: options.tenant ?? variable("MQ9_TENANT") };
  if (!hasOwn) {
    const isNats = contains(variable("NATS_URL") ?? servers, servers);
    complete.token = variable("MQ9_TOKEN");
    complete.user = variable("MQ9_USER");
    complete.password = variable("MQ9_PASSWORD");
    complete.credentials = variable("MQ9_CREDS") ?? (isNats ? variable("NATS_CREDS") : undefined);
  }
  if (options.tls) return complete;
  const ca = await fileOf("MQ9_TLS_CA");
  const cert = hasOwn ? undefined : await fileOf("MQ9_TLS_CERT");
  if (ca || cert) complete.tls = { ca, cert, key: cert && ((await fileOf("MQ9_TLS_KEY")) ?? cert) };
  return complete;
}

async function fileOf(name: string): Promise<string | undefined> {
  const path = variable(name);
  return path && readAscii(path);
}

function contains(meant: string | string[], servers: string | string[]): boolean {
  try {
    return places(servers).every((place) => places(meant).includes(place));
  } catch {
    return false; // the variable contains no URL
  }
}

function places(servers: string | string[]): string[] {
  return serverList(servers).map(({ url }) => {
    const { protocol, hostname, port } = new URL(url); // it omits the default ports of WebSockets
    const host = hostname.toLowerCase().replace(/^localhost$/, "127.0.0.1");
    return `${protocol}${host}:${port || (protocol.startsWith("ws") ? "" : 4222)}`;
  });
}
