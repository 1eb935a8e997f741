/** Files with the key of a NATS user: `.creds`, as `nsc` writes them, or only the seed of an nkey. */

import { type Authenticator, jwtAuthenticator, nkeyAuthenticator, nkeys } from "@nats-io/nats-core";
import { invalidRequest } from "./errors.js";
import { describe } from "./reason.js";

/** Whether it is the content of a file and not its path. An error must not contain it then. */
const CONTENT = /[\r\n]|---\s*BEGIN|^\s*SU[A-Z2-7]{40,}\s*$/;

/** How the client proves who it is. `credentials` is the path of a file or its content. */
export async function authenticatorOf(credentials: string): Promise<Authenticator> {
  const isContent = CONTENT.test(credentials);
  // Keys have only ASCII characters, so this also reads UTF-16 and files with a byte-order mark.
  const text = (isContent ? credentials : await readAscii(credentials)).replace(
    /[^\r\n\t -~]/g,
    "",
  );
  const [, seed = ""] = /^[\t ]*(SU[A-Z2-7]{56})[\t ]*$/m.exec(text) ?? [];
  const [, jwt] = /^[\t ]*(eyJ[\w.=-]+)[\t ]*$/m.exec(text) ?? []; // `{"` in base64
  const key = new TextEncoder().encode(seed);
  try {
    nkeys.fromSeed(key);
  } catch {
    const name = isContent ? "the text in `credentials`" : credentials;
    throw invalidRequest(`${name} contains no seed of a NATS user, which begins with SU`);
  }
  return jwt ? jwtAuthenticator(jwt, key) : nkeyAuthenticator(key);
}

/** The text of a file with keys or certificates. Throws INVALID_REQUEST. */
export async function readAscii(path: string): Promise<string> {
  try {
    const { readFile } = await import(/* webpackIgnore: true */ "node:fs/promises" as string); // browsers do not have it
    return await readFile(path, "latin1");
  } catch (failure) {
    throw invalidRequest(`cannot read ${path}: ${describe(failure)}`);
  }
}
