/** The limits of the broker that several files check. */

export const DELAY_MS_MAX = 365 * 86_400_000; // one year
export const KEY_BYTES_MAX = 256; // of names and keys
