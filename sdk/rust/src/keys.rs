//! The keys for encryption between agents: the lines of a key file and of the list of agents.
//! docs/design/encryption.md#keys has the format. No error text contains a key, and no type implements `Debug`.

use std::fs;

use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::GeneralPurpose;
use base64::engine::general_purpose::NO_PAD;
use ring::digest::{SHA256, digest};
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};

use crate::errors::Error;
use crate::input_digest::digest_key;
use crate::suite::{is_point, point_of};
use crate::text_files::{decode_text, without_bom};

pub(crate) const PUBLIC_BYTES: usize = 128; // two points: for signatures, and for encryption
const PUBLIC_CHARACTERS: usize = 171; // the same in base64
const SECRET_BYTES: usize = 32;
const SECRET_CHARACTERS: usize = 43;
const PUBLIC: &str = "mq9pub_";
const PRIVATE: &str = "mq9key_";
const BASE64: GeneralPurpose =
    GeneralPurpose::new(&URL_SAFE, NO_PAD.with_decode_allow_trailing_bits(true));

/// One line: the name of an agent and its two public points.
pub(crate) struct Key {
    pub name: String,
    pub public: Vec<u8>,
    /// What the header `mq9-sealed` contains.
    pub id: String,
    /// The secret keys. Only the lines of a key file have them.
    pub secrets: Option<Secrets>,
}

pub(crate) struct Secrets {
    pub signing: EcdsaKeyPair,
    pub encryption: Vec<u8>,
    /// For the digests of inputs.
    pub digests: hmac::Key,
}

impl Key {
    /// `None` if a point is not on the curve, or a secret does not belong to its point.
    fn new(name: &str, bytes: &[u8]) -> Option<Self> {
        let (public, secrets) = bytes.split_at(PUBLIC_BYTES);
        let mut key = Self {
            name: name.into(),
            public: public.into(),
            id: String::new(),
            secrets: None,
        };
        let (signing_point, encryption_point) = (key.signing_point(), key.encryption_point());
        key.id = hex_digest(&encryption_point, 16);
        if let Some((signing, encryption)) = secrets.split_at_checked(SECRET_BYTES) {
            let (algorithm, random) = (&ECDSA_P256_SHA256_FIXED_SIGNING, SystemRandom::new());
            let signing = EcdsaKeyPair::from_private_key_and_public_key(
                algorithm,
                signing,
                &signing_point,
                &random,
            )
            .ok()?;
            key.secrets = Some(Secrets {
                signing,
                encryption: encryption.into(),
                digests: digest_key(secrets),
            });
            return (point_of(encryption)? == encryption_point).then_some(key);
        }
        (is_point(&signing_point) && is_point(&encryption_point)).then_some(key)
    }

    pub fn signing_point(&self) -> Vec<u8> {
        [&[4], &self.public[..PUBLIC_BYTES / 2]].concat()
    }

    pub fn encryption_point(&self) -> Vec<u8> {
        [&[4], &self.public[PUBLIC_BYTES / 2..]].concat()
    }
}

/// The first hexadecimal digits of the SHA-256.
pub(crate) fn hex_digest(data: &[u8], digits: usize) -> String {
    digest(&SHA256, data).as_ref()[..digits / 2]
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

/// The known agents: the lines of `key`, followed by those of `agents`. Both are a file or its content, and can be empty.
pub(crate) fn known_keys(key: &str, agents: &str) -> Result<Vec<Key>, Error> {
    let mut keys = read_keys(key, PRIVATE)?;
    if keys.iter().any(|each| each.name != keys[0].name) {
        return Err(Error::invalid_request(
            "the lines of a key file must have the same name",
        ));
    }
    for each in read_keys(agents, PUBLIC)? {
        if let Some(other) = keys
            .iter()
            .find(|other| other.public == each.public && other.name != each.name)
        {
            return Err(Error::invalid_request(format_args!(
                "one key has two names: {:?} and {:?}",
                other.name, each.name
            )));
        }
        keys.push(each);
    }
    Ok(keys)
}

/// Whether the text has a prefix of keys, or so many characters of base64 in a row.
fn has_key(text: &str, characters: usize) -> bool {
    let is_separator = |each: char| !each.is_ascii_alphanumeric() && !"-_".contains(each);
    text.contains(PUBLIC)
        || text.contains(PRIVATE)
        || text
            .split(is_separator)
            .any(|word| word.len() >= characters)
}

/// Whether the name of a file or of an agent can be a key, also one that is cut or wrapped. An error must not show it.
pub(crate) fn may_be_key(name: &str) -> bool {
    has_key(name, SECRET_CHARACTERS)
}

/// Whether the value of an option is not the name of a file, which errors show. People also paste a key without its prefix.
fn is_content(source: &str) -> bool {
    has_key(source, PUBLIC_CHARACTERS)
}

fn read_keys(source: &str, prefix: &str) -> Result<Vec<Key>, Error> {
    if source.is_empty() {
        return Ok(Vec::new());
    }
    let option = if prefix == PRIVATE {
        "`key`"
    } else {
        "`agents`"
    };
    let hidden = format!(
        "{option} is neither a readable text file nor `NAME {prefix}...` with a complete key"
    );
    let (place, text) = if is_content(source) {
        (option, source.into())
    } else {
        (
            source,
            read_text(source).map_err(|failure| {
                if may_be_key(source) {
                    Error::invalid_request(hidden)
                } else {
                    failure
                }
            })?,
        )
    };
    let mut keys = Vec::new();
    for (index, line) in text.replace("\r\n", "\n").split(['\r', '\n']).enumerate() {
        let line = without_bom(line).trim();
        if !line.is_empty() && !line.starts_with('#') {
            let invalid = |reason| {
                Error::invalid_request(format_args!("line {} of {place} {reason}", index + 1))
            };
            keys.push(parse(line, prefix).map_err(invalid)?);
        }
    }
    if prefix == PRIVATE && !is_content(source) && !keys.is_empty() {
        check_permissions(source);
    }
    if keys.is_empty() {
        return Err(Error::invalid_request(format_args!(
            "{place} contains no key"
        )));
    }
    Ok(keys)
}

/// The error says what is wrong with the line.
fn parse(line: &str, prefix: &str) -> Result<Key, String> {
    let size = if prefix == PRIVATE {
        PUBLIC_BYTES + 2 * SECRET_BYTES
    } else {
        PUBLIC_BYTES
    };
    let (name, word) = line.rsplit_once([' ', '\t']).unwrap_or_default();
    let name = name.trim_end_matches([' ', '\t']);
    let is_name = !is_content(name)
        && !name.contains(|each| each < ' ')
        && !name.ends_with(char::is_whitespace);
    match word
        .strip_prefix(prefix)
        .and_then(|text| BASE64.decode(text).ok())
    {
        Some(bytes) if is_name && bytes.len() == size => {
            Key::new(name, &bytes).ok_or_else(|| "has a damaged key".into())
        }
        _ => {
            let is_misplaced = prefix == PUBLIC && line.contains(PRIVATE);
            let hint = if is_misplaced {
                "; it has a private key, which belongs only in `key`"
            } else {
                ""
            };
            Err(format!(
                "is not `NAME {prefix}...` with a complete key{hint}"
            ))
        }
    }
}

fn read_text(path: &str) -> Result<String, Error> {
    let data = fs::read(path)
        .map_err(|failure| Error::invalid_request(format_args!("cannot read {path}: {failure}")))?;
    decode_text(data).ok_or_else(|| {
        Error::invalid_request(format_args!(
            "cannot read {path}: it is not a text; save the file as UTF-8"
        ))
    })
}

#[cfg(unix)]
fn check_permissions(path: &str) {
    use std::os::unix::fs::PermissionsExt;
    if fs::metadata(path).is_ok_and(|file| file.permissions().mode() & 0o044 != 0) {
        crate::logs::caution(&format!(
            "other users can read the key file {path}: run `chmod 600` on it"
        ));
    }
}

#[cfg(not(unix))]
fn check_permissions(_: &str) {}
