/** The URLs of servers. */

import { invalidRequest } from "./errors.js";

export const DEFAULT_URL = "nats://127.0.0.1:4222";
const DEFAULT_PORTS: Record<string, number> = { "ws:": 80, "wss:": 443 };

/** An address that the client can dial. */
export interface Server {
  url: string;
  host: string;
  port: number;
  /** Host and port, for comparisons. */
  address: string;
  isWebSocket: boolean;
  needsTls: boolean;
  /** What its certificate must contain. */
  tlsName: string;
  /** Each one begins with the next IP address of the host, so that a hung one hides no other. The count starts at random. */
  dials: number;
  /** Only for an announced server: the id that it must show. */
  cluster?: string;
}

export function serverAt(url: string, needsTls: boolean): Server {
  const parsed = new URL(url);
  const { hostname } = new URL(url.replace(/^\w+/, "http")); // only known schemes normalize the host
  const host = hostname.replace(/^\[|\]$/g, "");
  const port = Number(parsed.port || (DEFAULT_PORTS[parsed.protocol] ?? 4222));
  const dials = Math.floor(Math.random() * 2 ** 30);
  return {
    url,
    host,
    port,
    address: `${hostname}:${port}`,
    isWebSocket: url.startsWith("ws"),
    needsTls,
    tlsName: host,
    dials,
  };
}

export interface GivenUrl {
  /** The URL without the credentials. */
  url: string;
  user?: string;
  password?: string;
}

/** The URLs in `servers`: a list, or one string with commas. Throws INVALID_REQUEST if one is not a server URL. */
export function serverList(servers: string | Iterable<string>): GivenUrl[] {
  const parts = (typeof servers === "string" ? servers.split(",") : [...servers])
    .map((part) => part.trim())
    .filter(Boolean);
  if (!parts.length) throw invalidRequest("no server URL");
  return parts.map((part) => {
    const text = part.includes("://") ? part : `nats://${part}`;
    const [, scheme, credentials, host] =
      /^(nats|tls|ws|wss):\/\/(?:(.*)@)?([^@]+)$/.exec(text) ?? [];
    if (!host || !URL.canParse(`http://${host}`) || new URL(`http://${host}`).port === "0") {
      throw invalidRequest(`not a server URL: ${text.replace(/\/\/.*@/, "//")}`);
    }
    const [, user, password] = /^([^:]*)(?::(.*))?$/s.exec(credentials ?? "") ?? []; // a password can contain colons
    return { url: `${scheme}://${host}`, user: decoded(user), password: decoded(password) };
  });
}

/** A part of a URL without its encoding. A `%` that encodes nothing stays. */
function decoded(text: string | undefined): string | undefined {
  return text?.replace(/(?:%[0-9a-f]{2})+/gi, (encoded) => {
    try {
      return decodeURIComponent(encoded);
    } catch {
      return encoded;
    }
  });
}
