/** Which servers a client may dial: those of the program, and announced ones unless this bypasses its path. */

import { invalidRequest } from "./errors.js";
import { variable } from "./files.js";
import type { Link } from "./link.js";
import { type Server, serverAt } from "./servers.js";
import { isIp, resolveHost } from "./sockets.js";

const MODE_VARIABLE = "MQ9_ANNOUNCED_SERVERS";
const MODES = ["auto", "follow", "ignore"];

// One at a time: a private name can take seconds to fail, and Node.js has only two threads for these and for those of dials.
let lookups: Promise<unknown> = Promise.resolve();

/** What a login at a configured address has shown. */
class Entrance {
  isDirect: boolean;
  readonly #cluster: string;

  constructor(private readonly link: Link) {
    const { info } = link;
    const ends = link.socket?.ends;
    const isSameServer =
      ends !== undefined && ends.remoteIp === info.server_ip && ends.remotePort === info.port;
    this.isDirect = isSameServer && ends.localPort === info.client_port;
    this.#cluster = info.cluster ?? "";
  }

  /** The server at an announced address. It is never less secure than the configured one. */
  announcedAt(address: string): Server[] {
    const { server, socket } = this.link;
    if (!URL.canParse(`http://${address}`)) return [];
    const other = serverAt(`${server.url.split(":")[0]}://${address}`, socket?.hasTls ?? false);
    const tlsName = isIp(other.host) ? server.host : other.host; // a certificate rarely contains an IP address
    return [{ ...other, tlsName, cluster: this.#cluster }];
  }

  /** Find out whether an announced server is the configured one. The name of a failed broker can disappear, so do it now. */
  compare({ host, port }: Server, isNeeded: () => boolean): void {
    const { server, socket } = this.link;
    const remote = socket?.ends?.remoteIp ?? server.host;
    if (port !== server.port) return;
    this.isDirect ||= host === server.host || host === remote;
    const lookUp = async () => {
      if (this.isDirect || !isNeeded()) return;
      const own = await resolveHost(remote);
      if ((await resolveHost(host)).some((each) => own.includes(each))) this.isDirect = true;
    };
    lookups = lookups.then(lookUp).catch(() => {}); // a name without an address is not the configured one
  }
}

/** All known servers. */
export class Paths {
  readonly #mode: string;
  #announced: Server[] = [];
  #entrance?: Entrance;
  #latest = ""; // the address of the latest login

  /** Throws INVALID_REQUEST for an unknown `mode`. */
  constructor(
    readonly configured: Server[],
    mode?: string,
  ) {
    const option = String(mode ?? "").trim();
    const given = option || variable(MODE_VARIABLE)?.trim() || "auto";
    this.#mode = given.toLowerCase();
    if (!MODES.includes(this.#mode)) {
      throw invalidRequest(
        `${option ? "`announcedServers`" : MODE_VARIABLE} must be auto, follow or ignore, not "${given}"`,
      );
    }
  }

  /** The client uses this link now. */
  onLogin(link: Link): void {
    this.#latest = link.server.address;
    if (link.server.cluster === undefined) {
      this.#entrance = new Entrance(link);
      this.#announced = [];
    }
    this.onInfo(link);
  }

  onInfo({ info }: Link): void {
    const entrance = this.#entrance;
    if (!entrance || !Array.isArray(info.connect_urls) || this.#mode === "ignore") return;
    const announced = info.connect_urls.flatMap((address) => entrance.announcedAt(address));
    this.#announced = announced;
    for (const other of announced) entrance.compare(other, () => announced === this.#announced);
  }

  /** Start no further lookups, which would keep the program alive. */
  close(): void {
    this.#announced = [];
  }

  /** Whether the client may dial a known server. A running name lookup can make this true later. */
  permits({ cluster }: Server): boolean {
    return cluster === undefined || this.#mode === "follow" || this.#entrance?.isDirect === true;
  }

  /** The announced server with this address. */
  find(address: string): Server | undefined {
    return this.#announced.find(({ url }) => url.endsWith(`://${address}`));
  }

  /** The configured servers, and then the other announced ones. In each group, the latest one is last. */
  inOrder(): Server[] {
    const others = this.#announced.filter(
      ({ address }) => !this.configured.some((each) => each.address === address),
    );
    const rank = ({ address }: Server) => Number(address === this.#latest);
    return [this.configured, others].flatMap((group) =>
      shuffled(group).sort((one, other) => rank(one) - rank(other)),
    );
  }
}

/** Addresses in a random order, so that many clients use them evenly. */
function shuffled<T>(items: readonly T[]): T[] {
  const result: T[] = [];
  for (const item of items) result.splice(Math.floor(Math.random() * (result.length + 1)), 0, item);
  return result;
}
