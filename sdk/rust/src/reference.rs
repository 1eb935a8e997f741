//! The reference that stands for a large payload or result, and the checks of its parts. docs/build/web.md is the manual.
//!
//! A value of a program can look the same. So only the headers `mq9-object` and `mq9-files`, or `result_object` and
//! `result_files` of a task, make it a reference.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::errors::Error;
use crate::file::replace_parts;
use crate::options::Headers;
use crate::wire::header;

pub(crate) const OBJECT: &str = "mq9-object"; // the header
pub(crate) const FILES: &str = "mq9-files"; // the header for the files in a value
pub(crate) const BYTES: &str = "bytes"; // the type of a result that is a file

/// `size` and `sha256` are those of the plain content. Only a result has a type, and only sealed content has a key.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(crate) struct Reference {
    pub id: String,
    pub mailbox: String,
    pub size: u64,
    pub parts: u64,
    pub sha256: String,
    #[serde(default, rename = "type", skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub key: String, // in base64
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub media_type: String,
}

impl Reference {
    pub fn from_payload(payload: &[u8]) -> Result<Self, Error> {
        Self::from_value(&serde_json::from_slice(payload).unwrap_or_default())
    }

    pub fn from_value(value: &Value) -> Result<Self, Error> {
        let is_valid = |found: &Self| {
            let is_id = found.id.len() == 32
                && found
                    .id
                    .bytes()
                    .all(|each| matches!(each, b'0'..=b'9' | b'a'..=b'f'));
            is_id && found.parts > 0 && (found.key.is_empty() || found.cipher().is_some())
        };
        let found = Self::deserialize(&value["$object"]).ok();
        found
            .filter(is_valid)
            .ok_or_else(|| corrupted("the reference to the content is invalid"))
    }

    /// The file that a part of a value stands for.
    pub fn of_file(part: &Value) -> Option<Self> {
        part.as_object()
            .filter(|fields| fields.len() == 1)
            .and_then(|_| Self::from_value(part).ok())
    }

    pub fn to_value(&self) -> Value {
        json!({"$object": self})
    }

    /// The value of `mq9-object`.
    pub fn header(&self) -> String {
        format!("{} {}", self.id, self.parts)
    }

    fn cipher(&self) -> Option<LessSafeKey> {
        UnboundKey::new(&AES_256_GCM, &BASE64.decode(&self.key).ok()?)
            .ok()
            .map(LessSafeKey::new)
    }

    /// A part as the broker gets it.
    pub fn encrypt(&self, number: u64, mut content: Vec<u8>) -> Result<Vec<u8>, Error> {
        if let Some(cipher) = self.cipher() {
            let sealed = cipher.seal_in_place_append_tag(nonce(number), Aad::empty(), &mut content);
            sealed.map_err(|_| Error::invalid_request("a part cannot be encrypted"))?;
        }
        Ok(content)
    }
}

/// The end of an address that names its cluster, such as `@eu`, or an empty text.
pub(crate) fn cluster_of(address: &str) -> &str {
    let end = address.find('@').map_or("", |start| &address[start..]);
    end.split(['~', '/']).next().unwrap_or_default()
}

/// Adds a cluster to the references in a result, which its agent has written for its own one.
pub(crate) fn name_cluster(result: &mut Value, cluster: &str) {
    if cluster.is_empty() {
        return;
    }
    replace_parts(result, &|part| {
        let mut reference = Reference::of_file(part).filter(|each| !each.mailbox.contains('@'))?;
        reference.mailbox.push_str(cluster);
        Some(reference.to_value())
    });
}

/// Whether the payload of a message is a reference, or contains some.
pub(crate) fn has_objects(headers: &Headers) -> bool {
    header(headers, OBJECT).or(header(headers, FILES)).is_some()
}

/// Each object has its own key, so the number of the part is a safe nonce.
fn nonce(number: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

pub(crate) fn hex(hash: &Context) -> String {
    hash.clone()
        .finish()
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

pub(crate) fn corrupted(reason: &str) -> Error {
    Error::new("DATA_DAMAGED", format!("damaged data: {reason}"))
}

pub(crate) fn too_large(reason: &str) -> Error {
    Error::new("PAYLOAD_TOO_LARGE", format!("payload too large: {reason}"))
}

/// Turns the parts of one object, in their order, into its content.
#[derive(Clone)]
pub(crate) struct PartChecker {
    pub reference: Reference,
    pub count: u64, // the number of the next part
    size: u64,
    hash: Context,
}

impl PartChecker {
    pub fn new(reference: Reference) -> Self {
        Self {
            reference,
            count: 0,
            size: 0,
            hash: Context::new(&SHA256),
        }
    }

    /// The content of the next part. The last one is returned only if everything is right.
    pub fn add(&mut self, mut part: Vec<u8>) -> Result<Vec<u8>, Error> {
        if let Some(cipher) = self.reference.cipher() {
            let opened = cipher.open_in_place(nonce(self.count), Aad::empty(), &mut part);
            let length = opened
                .map_err(|_| corrupted("a part of the content is altered"))?
                .len();
            part.truncate(length);
        }
        (self.size, self.count) = (self.size + part.len() as u64, self.count + 1);
        self.hash.update(&part);
        let is_last = self.count == self.reference.parts;
        if self.size > self.reference.size || (is_last && self.size < self.reference.size) {
            return Err(corrupted(
                "the content does not have the size of its reference",
            ));
        }
        if is_last && hex(&self.hash) != self.reference.sha256 {
            return Err(corrupted(
                "the content does not have the SHA-256 of its reference",
            ));
        }
        Ok(part)
    }
}
