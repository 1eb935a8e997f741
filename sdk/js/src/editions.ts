/** MQ9_EDITION switches off the rules of later releases. The table of all rules is mq9/common/config/editions.py. */

import { invalidRequest } from "./errors.js";
import { variable } from "./files.js";

const EDITIONS = ["0.7", "0.8", "0.9"];
const DEFAULT = "0.9"; // It never changes.

// Each rule is the first edition that has it.
export const NAMED_RETRIES = "0.9";
export const KEPT_AGENT_ERRORS = "0.9";
export const KEY_WAITS = "0.9";
export const FALSE_REFUSALS = "0.8";

/** The edition of this process. Throws if it is unknown. */
export function currentEdition(): string {
  const given = variable("MQ9_EDITION") ?? "";
  const edition = (given.trim() || DEFAULT).replace(/\.0$/, "");
  if (!EDITIONS.includes(edition)) {
    throw invalidRequest(`MQ9_EDITION must be 0.7, 0.8 or 0.9, not "${given}"`);
  }
  return edition;
}

/** Whether a rule applies to this process. */
export function editionHas(rule: string): boolean {
  return EDITIONS.indexOf(currentEdition()) >= EDITIONS.indexOf(rule);
}
