/** The address of a mailbox, and its parts. */

/** The address of a mailbox. */
export type Address = string | Mailbox;

/** A created mailbox. All calls accept it instead of the address. */
export class Mailbox {
  constructor(
    /** The complete address. Who knows it can read the mailbox. */
    readonly address: string,
    readonly isNew: boolean,
    readonly ttlMs: number,
    /** When the mailbox expires; 0 means never. */
    readonly expiresAtMs: number,
  ) {}

  /** The address for other clients: of a private mailbox, the part that permits only sending. */
  get sendAddress(): string {
    return publicAddress(this.address);
  }

  toString(): string {
    return this.address;
  }
}

/** The part of an address that permits only SEND. */
export function publicAddress(address: string): string {
  return address.split("~", 1)[0] ?? "";
}
