/**
 * The credentials of a client. Each dial reads them anew, so tokens, passwords and certificates can
 * be rotated while the program runs.
 *
 * An error names the source of a credential and the cause, and never contains the credential.
 */

import type { ConnectOptions } from "./connection.js";
import { invalidRequest } from "./errors.js";
import { decodeText, loadNode } from "./files.js";
import type { Authenticator } from "./nkeys.js";
import { describe } from "./reason.js";
import type { GivenUrl } from "./servers.js";
import { loadTls } from "./sockets.js";

/** Whether it is the content of a file and not its path. An error must not contain it then. */
const CONTENT = /[\r\n]|---\s*BEGIN|^\s*SU[A-Z2-7]{40,}\s*$/;

/** Returns the token for one login. */
export type TokenFunction = () => string | PromiseLike<string>;

/** The options for `tls.connect` of Node.js. */
export type TlsSettings = Record<string, unknown>;

/** The paths of PEM files, by their names in TlsSettings. */
type TlsFiles = { ca?: string; cert?: string; key?: string };

export class Credentials {
  /** Whether the token function has been called, and has not returned yet. */
  isWaitingForToken = false;
  readonly #tlsFiles: TlsFiles;
  readonly #account: Pick<GivenUrl, "user" | "password">;
  /**
   * The call of the token function that no login has used yet. A server allows about two seconds
   * for a login, so the next dial takes over a call that has lasted longer than its own link.
   */
  #unusedCall?: Promise<string>;

  /** `timeoutMs` bounds the token function. Throws INVALID_REQUEST if options conflict. */
  constructor(
    private readonly options: ConnectOptions,
    urls: GivenUrl[],
    private readonly timeoutMs: number,
  ) {
    const tls: TlsSettings = { ...options.tls };
    requireOneOf({ token: options.token, tokenFile: options.tokenFile });
    requireOneOf({ password: options.password, passwordFile: options.passwordFile });
    requireOneOf({ "tls.ca": tls.ca ?? tls.caFile, tlsCa: options.tlsCa });
    requireOneOf({ "tls.cert": tls.cert ?? tls.certFile, tlsCert: options.tlsCert });
    requireOneOf({ "tls.key": tls.key ?? tls.keyFile, tlsKey: options.tlsKey });
    // `caFile`, `certFile` and `keyFile` are the names in nats.js.
    const pathOf = (file: unknown) => (file ? String(file) : undefined);
    const fileWithKey = tls.key ? undefined : options.tlsCert;
    this.#tlsFiles = {
      ca: pathOf(options.tlsCa || tls.caFile),
      cert: pathOf(options.tlsCert || tls.certFile),
      key: pathOf(options.tlsKey || tls.keyFile || fileWithKey),
    };
    this.#account = options.user ? options : (urls.find(({ user }) => user) ?? {});
  }

  /** Whether the program has options for TLS. */
  get hasTlsOptions(): boolean {
    return Boolean(this.options.tls) || Object.values(this.#tlsFiles).some(Boolean);
  }

  /** Read all files once, so that `connect` reports a wrong one even if no server answers. */
  async checkFiles(): Promise<void> {
    await this.tlsSettings();
    await this.#readLoginFiles();
  }

  /** The settings for one TLS handshake. Throws INVALID_REQUEST. */
  async tlsSettings(): Promise<TlsSettings> {
    const settings: TlsSettings = { ...this.options.tls };
    for (const [name, path] of Object.entries(this.#tlsFiles))
      if (path) settings[name] = await readPem(path);
    const { cert, key } = this.#tlsFiles;
    if (!cert || !key) return settings;
    const tls = await loadTls();
    try {
      tls.createSecureContext(settings);
    } catch (failure) {
      const what = `the certificate ${cert} with the key ${key}`;
      throw invalidRequest(`cannot use ${what}: ${describe(failure)}`);
    }
    return settings;
  }

  /**
   * The fields of CONNECT. `isWanted` says whether the link still waits for them. Throws
   * INVALID_REQUEST.
   */
  async loginFields(nonce: string | undefined, isWanted: () => boolean): Promise<object> {
    const files = await this.#readLoginFiles();
    const given = this.options.token;
    const { user, password = files.password } = this.#account;
    const ownToken = typeof given === "function" ? await this.#tokenOf(given, isWanted) : given;
    const urlToken = password === undefined ? user : undefined; // as in nats://TOKEN@host
    const token = files.token ?? ownToken ?? urlToken;
    return {
      ...(token ? { auth_token: token } : { user, pass: password }),
      ...files.authenticator?.(nonce),
    };
  }

  async #readLoginFiles() {
    const { tokenFile, passwordFile, credentials } = this.options;
    const withoutLineEnd = (text: string) => text.replace(/\r?\n$/, "");
    return {
      token: tokenFile ? await readSecret(tokenFile, (text) => text.trim()) : undefined,
      password: passwordFile ? await readSecret(passwordFile, withoutLineEnd) : undefined,
      authenticator: credentials ? await authenticatorOf(credentials) : undefined,
    };
  }

  async #tokenOf(getToken: TokenFunction, isWanted: () => boolean): Promise<string> {
    const call = this.#unusedCall ?? this.#call(getToken);
    this.#unusedCall = call;
    try {
      return await call;
    } finally {
      if (isWanted() && this.#unusedCall === call) this.#unusedCall = undefined;
    }
  }

  async #call(getToken: TokenFunction): Promise<string> {
    let timer: ReturnType<typeof setTimeout> | undefined;
    const late = new Promise<never>((_, reject) => {
      timer = setTimeout(reject, this.timeoutMs, `no result within ${this.timeoutMs / 1000} s`);
      (timer as { unref?(): void }).unref?.();
    });
    this.isWaitingForToken = true;
    try {
      const token: unknown = await Promise.race([getToken(), late]);
      if (typeof token === "string" && token.trim()) return token.trim(); // a BOM is white space
    } catch (failure) {
      throw invalidRequest(`the token function has failed: ${describe(failure)}`, failure);
    } finally {
      this.isWaitingForToken = false;
      clearTimeout(timer);
    }
    throw invalidRequest("the token function has returned an empty token, or no text");
  }
}

function requireOneOf(sources: Record<string, unknown>): void {
  const given = Object.keys(sources).filter((name) => sources[name]);
  if (given.length > 1) throw invalidRequest(`\`${given.join("` and `")}\` exclude each other`);
}

/** How the client proves who it is. `credentials` is the path of a file or its content. */
async function authenticatorOf(credentials: string): Promise<Authenticator> {
  const isContent = CONTENT.test(credentials);
  const text = isContent ? onlyAscii(credentials) : await readText(credentials, decodeAscii);
  const [, seed = ""] = /^[\t ]*(SU[A-Z2-7]{56})[\t ]*$/m.exec(text) ?? [];
  const [, jwt] = /^[\t ]*(eyJ[\w.=-]+)[\t ]*$/m.exec(text) ?? []; // `{"` in base64
  const { nkeyAuthenticator } = await import("./nkeys.js"); // few programs need its curve
  const authenticator = nkeyAuthenticator(seed, jwt);
  if (authenticator) return authenticator;
  const name = isContent ? "the text in `credentials`" : credentials;
  throw invalidRequest(`${name} contains no seed of a NATS user, which begins with SU`);
}

/** `clean` removes what editors and shells add to a secret. */
async function readSecret(path: string, clean: (text: string) => string): Promise<string> {
  const secret = clean(await readText(path, decodeText));
  if (!secret) throw invalidRequest(`cannot read ${path}: the file is empty`);
  return secret;
}

async function readPem(path: string): Promise<string> {
  if (CONTENT.test(path))
    throw invalidRequest("`tlsCa`, `tlsCert` and `tlsKey` are paths: pass PEM texts in `tls`");
  const text = await readText(path, decodeAscii);
  if (text.includes("-----BEGIN ")) return text;
  throw invalidRequest(`cannot read ${path}: the file is ${text.trim() ? "not PEM" : "empty"}`);
}

/** The path is opened anew, because Kubernetes rotates a Secret by replacing a symbolic link. */
async function readText(path: string, decode: (data: Uint8Array) => string): Promise<string> {
  try {
    const { fs } = await loadNode();
    return decode(await fs.readFile(path));
  } catch (failure) {
    throw invalidRequest(`cannot read ${path}: ${describe(failure)}`);
  }
}

/** Keys have only ASCII characters, so this also reads UTF-16 and files with a byte-order mark. */
function decodeAscii(data: Uint8Array): string {
  return onlyAscii(new TextDecoder().decode(data));
}

function onlyAscii(text: string): string {
  return text.replace(/[^\r\n\t -~]/g, "");
}
