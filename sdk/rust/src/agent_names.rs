//! The address of an agent, and the owner token of its mailbox. Both follow from its name, in the same way in all clients and in
//! the broker.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::{digest, hmac};
use unicode_normalization::UnicodeNormalization;

pub(crate) const ADDRESS_BYTES_MAX: usize = 128;
const READABLE_CHARS_MAX: usize = 64;
const HASH_CHARS: usize = 8;
const BASE32: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

/// Languages differ in what they call a space, so this list is complete: the spaces of Unicode, and the byte-order mark.
fn is_space(letter: char) -> bool {
    matches!(letter, '\t'..='\r' | ' ' | '\u{85}' | '\u{a0}' | '\u{1680}' | '\u{2000}'..='\u{200a}' | '\u{2028}' | '\u{2029}'
        | '\u{202f}' | '\u{205f}' | '\u{3000}' | '\u{feff}')
}

fn is_address_letter(letter: char) -> bool {
    letter.is_ascii_lowercase() || letter.is_ascii_digit()
}

/// The parts of a text that are not empty, joined by `joint`.
fn rejoin(text: &str, is_between: impl Fn(char) -> bool, joint: &str) -> String {
    text.split(is_between)
        .filter(|part| !part.is_empty())
        .collect::<Vec<_>>()
        .join(joint)
}

/// The name without what people cannot see: spaces at its ends, repeated spaces, and two ways to write one accent.
pub(crate) fn clean_name(name: &str) -> String {
    rejoin(name, is_space, " ").nfc().collect()
}

/// The address of the agent with this name. Different names have different addresses.
pub(crate) fn address_of(name: &str) -> String {
    let name = clean_name(name);
    let is_address = name
        .split('.')
        .all(|part| !part.is_empty() && part.chars().all(is_address_letter));
    if is_address && name.len() <= ADDRESS_BYTES_MAX {
        name
    } else {
        hashed_address(&name)
    }
}

/// The address that earlier releases have made from the name. Different names can have the same one.
pub(crate) fn earlier_address(name: &str) -> String {
    shortened(&name.to_lowercase(), ADDRESS_BYTES_MAX)
}

/// An address that belongs to this name only: nobody else would choose it.
pub(crate) fn hashed_address(name: &str) -> String {
    let name = clean_name(name);
    let letters: String = name
        .nfkd()
        .filter(|letter| !('\u{300}'..='\u{36f}').contains(letter))
        .collect();
    let readable = shortened(&letters.to_ascii_lowercase(), READABLE_CHARS_MAX);
    format!(
        "{}.{}",
        if readable.is_empty() {
            "agent"
        } else {
            &readable
        },
        hash(&name)
    )
}

/// The Latin letters and digits of a text, with dots between them.
fn shortened(text: &str, length: usize) -> String {
    let words = rejoin(text, |letter| !is_address_letter(letter), ".");
    words[..words.len().min(length)]
        .trim_end_matches('.')
        .into()
}

fn hash(name: &str) -> String {
    let digest = digest::digest(&digest::SHA256, name.as_bytes());
    let bits = digest.as_ref()[..8]
        .iter()
        .fold(0, |bits: u64, byte| bits << 8 | u64::from(*byte));
    (0..HASH_CHARS)
        .map(|place| char::from(BASE32[(bits >> (59 - 5 * place) & 31) as usize]))
        .collect()
}

/// The owner token of the mailbox at `address`, for the programs that know the key of the agent.
pub(crate) fn owner_token(key: &str, address: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
    URL_SAFE_NO_PAD.encode(hmac::sign(&key, address.as_bytes()))
}
