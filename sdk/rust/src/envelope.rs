//! Signs and encrypts bytes for one recipient, and opens them: no IO. docs/design/encryption.md#envelope has the format.
//!
//! enc (65) | HPKE ciphertext of: signature (64) | public key of the sender (128) | length of the head (2) | head | body

use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED, UnparsedPublicKey};

use crate::errors::Error;
use crate::keys::{Key, PUBLIC_BYTES};
use crate::missing_keys::{NO_OWN_KEY, UNKNOWN_SENDER};
use crate::suite::{decrypt, encrypt};

const INFO: &[u8] = b"mq9-sealed-1";
const SIGNATURE_BYTES: usize = 64;

/// Why the client does not accept an envelope. A constant text cannot contain anything from inside it.
pub(crate) type Reason = &'static str;

/// The content of an envelope, and the agent that has signed it.
pub(crate) struct Content<'a> {
    pub sender: &'a str,
    pub head: Vec<u8>,
    pub body: Vec<u8>,
}

/// `sender` is a key of this program.
pub(crate) fn seal(
    sender: &Key,
    recipient: &Key,
    head: &[u8],
    body: &[u8],
) -> Result<Vec<u8>, Error> {
    let too_long = |_| Error::invalid_request("the address or the type of the message is too long");
    let length = u16::try_from(head.len()).map_err(too_long)?.to_be_bytes();
    let signed = [&sender.public[..], &length, head, body].concat();
    let envelope = sender.secrets.as_ref().and_then(|secrets| {
        let signature = secrets
            .signing
            .sign(&SystemRandom::new(), &signed_text(recipient, &signed))
            .ok()?;
        encrypt(
            &recipient.encryption_point(),
            INFO,
            &[signature.as_ref(), &signed].concat(),
        )
    });
    envelope.ok_or_else(|| {
        Error::new(
            "INTERNAL",
            "cannot seal: the system gives no random numbers",
        )
    })
}

/// `keys` are the known agents, including this one.
pub(crate) fn unseal<'a>(
    keys: &'a [Key],
    key_id: &str,
    envelope: &[u8],
) -> Result<Content<'a>, Reason> {
    let own = keys
        .iter()
        .filter(|key| key.id == key_id)
        .find_map(|key| Some((key, key.secrets.as_ref()?)));
    let (own, secrets) = own.ok_or(NO_OWN_KEY)?;
    let content = decrypt(&secrets.encryption, INFO, envelope).ok_or("it is altered")?;
    let (signature, signed) = content
        .split_at_checked(SIGNATURE_BYTES)
        .unwrap_or_default();
    let sender = keys.iter().find(|key| signed.starts_with(&key.public));
    let sender = sender.ok_or(UNKNOWN_SENDER)?;
    let verifier = UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, sender.signing_point());
    verifier
        .verify(&signed_text(own, signed), signature)
        .map_err(|_| "its signature is wrong")?;
    let parts = signed[PUBLIC_BYTES..].split_first_chunk();
    let parts =
        parts.and_then(|(length, rest)| rest.split_at_checked(u16::from_be_bytes(*length).into()));
    let (head, body) = parts.ok_or("its head is invalid")?;
    Ok(Content {
        sender: &sender.name,
        head: head.into(),
        body: body.into(),
    })
}

/// Returns the text that the signature covers. It includes the key of the recipient, so that a
/// recipient cannot pass the content on to another agent.
fn signed_text(recipient: &Key, signed: &[u8]) -> Vec<u8> {
    [INFO, &[0], &recipient.encryption_point(), signed].concat()
}
