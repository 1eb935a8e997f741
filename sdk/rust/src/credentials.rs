//! What a client shows at a login: a password, a token, or the key of a NATS user.

use std::fs;

use async_nats::{Auth, AuthError, ServerAddr};
use nkeys::KeyPair;
use percent_encoding::percent_decode_str;

use crate::errors::Error;
use crate::options::ConnectOptions;

const SEED_CHARS: usize = 58;

pub(crate) struct Credentials {
    secrets: Auth,
    file: Option<KeyFile>,
}

impl Credentials {
    /// The options replace what the first URL with a user has.
    pub fn new(servers: &[ServerAddr], options: &ConnectOptions) -> Result<Self, Error> {
        let from_url = servers
            .iter()
            .find_map(|server| Some((decoded(server.username()?), server.password().map(decoded))));
        let (user, password) = from_url.unwrap_or_default();
        let mut secrets = Auth::new();
        secrets.token = options.token.clone();
        secrets.username = options
            .user
            .clone()
            .or(Some(user).filter(|user| !user.is_empty()));
        if secrets.username.is_some() {
            secrets.password = Some(options.password.clone().or(password).unwrap_or_default());
        }
        Ok(Self {
            secrets,
            file: options
                .credentials
                .as_deref()
                .map(KeyFile::read)
                .transpose()?,
        })
    }

    /// The fields of CONNECT for a greeting with this nonce.
    pub fn login(&self, nonce: &[u8]) -> Result<Auth, AuthError> {
        let mut login = self.secrets.clone();
        if let Some(KeyFile { jwt, key }) = &self.file {
            login.jwt = jwt.clone();
            login.nkey = jwt.is_none().then(|| key.public_key());
            login.signature = Some(key.sign(nonce).map_err(AuthError::new)?);
        }
        Ok(login)
    }
}

/// A `.creds` file, as `nsc` writes it, or only the seed of an nkey.
struct KeyFile {
    jwt: Option<String>,
    key: KeyPair,
}

impl KeyFile {
    fn read(path: &str) -> Result<Self, Error> {
        let content = fs::read(path).map_err(|failure| {
            Error::invalid_request(format_args!("cannot read {path}: {failure}"))
        })?;
        // Keys have only ASCII characters, so this also reads UTF-16 and files with a byte-order mark.
        let text: String = content
            .into_iter()
            .filter(|byte| (1..0x80).contains(byte))
            .map(char::from)
            .collect();
        let mut lines = text.split(['\r', '\n']).map(str::trim);
        let jwt = lines
            .clone()
            .find(|line| line.starts_with("eyJ"))
            .map(Into::into); // `{"` in base64
        let seed = lines
            .find(|line| line.starts_with("SU") && line.len() == SEED_CHARS)
            .unwrap_or_default();
        let no_seed = |_| {
            Error::invalid_request(format_args!(
                "{path} contains no seed of a NATS user, which begins with SU"
            ))
        };
        Ok(Self {
            jwt,
            key: KeyPair::from_seed(seed).map_err(no_seed)?,
        })
    }
}

/// Decode the characters that a URL contains as `%XX`.
fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}
