//! What a client shows at a login: a password, a token, or the key of a NATS user.
//!
//! Each login reads its files and calls the token function again, because credentials expire and
//! are rotated. An error names the source and the cause, and never the secret.

use std::fs;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_nats::{Auth, ServerAddr};
use nkeys::KeyPair;
use percent_encoding::percent_decode_str;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use crate::errors::{Error, Failure, verdict};
use crate::options::ConnectOptions;
use crate::retry::either;
use crate::text_files::{decode_text, without_bom};

const SEED_CHARS: usize = 58;
/// A server waits only 2 s for a login. So the token of a slower function is kept for a new dial.
const SLOW_FUNCTION: Duration = Duration::from_secs(1);

/// The function of the option `token_function`.
pub(crate) type TokenFunction =
    Arc<dyn Fn() -> Pin<Box<dyn Future<Output = Result<String, Failure>>>> + Send + Sync>;

pub(crate) struct Credentials {
    /// The secrets that the program or a URL has given as text.
    fixed: Auth,
    token_function: Option<TokenFunction>,
    kept_token: Mutex<Option<String>>, // see SLOW_FUNCTION
    token_file: Option<String>,
    password_file: Option<String>,
    key_file: Option<String>,
}

impl Credentials {
    /// The options replace what the first URL with a user has. A file that cannot be read is an
    /// error already here, so that an unreachable server does not hide it.
    pub fn new(servers: &[ServerAddr], options: &ConnectOptions) -> Result<Arc<Self>, Error> {
        check_sources(options)?;
        let from_url = servers
            .iter()
            .find_map(|server| Some((decoded(server.username()?), server.password().map(decoded))));
        let (user, password) = from_url.unwrap_or_default();
        let mut fixed = Auth::new();
        fixed.token = options.token.clone();
        fixed.username = options
            .user
            .clone()
            .or(Some(user).filter(|user| !user.is_empty()));
        let has_user = fixed.username.is_some();
        if has_user {
            fixed.password = Some(options.password.clone().or(password).unwrap_or_default());
        }
        let credentials = Self {
            fixed,
            token_function: options.token_function.clone().map(|function| function.0),
            kept_token: Mutex::default(),
            token_file: options.token_file.clone(),
            password_file: options.password_file.clone().filter(|_| has_user),
            key_file: options.credentials.clone(),
        };
        credentials.read_files(b"")?;
        Ok(Arc::new(credentials))
    }

    /// The fields of CONNECT for a greeting with this nonce. Dropping the future cancels the token
    /// function.
    ///
    /// The work has its own thread, because a file or the function can block. It uses the timers
    /// and sockets of the connection's runtime, which also run while the program blocks its own.
    pub async fn login(self: Arc<Self>, nonce: Vec<u8>) -> Result<Auth, Error> {
        let (mut sender, login) = oneshot::channel();
        spawn_blocking(move || {
            Handle::current().block_on(async {
                let mut login = None;
                either(sender.closed(), async {
                    login = Some(self.read(&nonce).await)
                })
                .await;
                if let Some(login) = login {
                    let _ = sender.send(login);
                }
            })
        });
        let panicked = |_| Err(Error::invalid_request("the token function has panicked"));
        login.await.unwrap_or_else(panicked)
    }

    /// The error for a `login` that has not returned within `connect_timeout`.
    pub fn too_slow(&self) -> Error {
        Error::invalid_request(match self.token_function {
            Some(_) => "the token function has not returned within `connect_timeout`",
            None => "the files with the credentials were not read within `connect_timeout`",
        })
    }

    /// Whether a slow function has returned a token that no login has used.
    pub fn has_kept_token(&self) -> bool {
        self.kept_token.lock().unwrap().is_some()
    }

    async fn read(&self, nonce: &[u8]) -> Result<Auth, Error> {
        let mut login = self.read_files(nonce)?;
        if let Some(function) = &self.token_function {
            login.token = Some(self.token_of(function).await?);
        }
        Ok(login)
    }

    async fn token_of(&self, function: &TokenFunction) -> Result<String, Error> {
        if let Some(token) = self.kept_token.lock().unwrap().take() {
            return Ok(token);
        }
        let start = Instant::now();
        let token = function().await.map_err(|failure| {
            let (_, cause) = verdict(&*failure);
            Error::invalid_request(format_args!("the token function has failed: {cause}"))
        })?;
        let token = without_bom(&token).trim();
        let token = not_empty(token, "the result of the token function")?;
        if start.elapsed() < SLOW_FUNCTION {
            return Ok(token);
        }
        *self.kept_token.lock().unwrap() = Some(token);
        Err(Error::unavailable(
            "the token function was too slow for this dial",
        ))
    }

    fn read_files(&self, nonce: &[u8]) -> Result<Auth, Error> {
        let mut login = self.fixed.clone();
        if let Some(path) = &self.token_file {
            let source = format!("the token file {path}");
            login.token = Some(not_empty(read_text(path, &source)?.trim(), &source)?);
        }
        if let Some(path) = &self.password_file {
            let source = format!("the password file {path}");
            let text = read_text(path, &source)?;
            let line = text.strip_suffix("\r\n").or(text.strip_suffix('\n'));
            login.password = Some(not_empty(line.unwrap_or(&text), &source)?);
        }
        if let Some(path) = &self.key_file {
            let KeyFile { jwt, key } = KeyFile::read(path)?;
            login.nkey = jwt.is_none().then(|| key.public_key());
            login.jwt = jwt;
            login.signature = Some(key.sign(nonce).map_err(Error::invalid_request)?);
        }
        Ok(login)
    }
}

/// INVALID_REQUEST if a credential has two sources.
fn check_sources(options: &ConnectOptions) -> Result<(), Error> {
    let token_sources = [
        options.token.is_some(),
        options.token_file.is_some(),
        options.token_function.is_some(),
    ];
    if token_sources.into_iter().filter(|is_set| *is_set).count() > 1 {
        return Err(Error::invalid_request(
            "`token`, `token_file` and `token_function` exclude each other",
        ));
    }
    if options.password.is_some() && options.password_file.is_some() {
        return Err(Error::invalid_request(
            "`password` and `password_file` exclude each other",
        ));
    }
    Ok(())
}

fn read_text(path: &str, source: &str) -> Result<String, Error> {
    let unreadable =
        |reason: &str| Error::invalid_request(format_args!("cannot read {source}: {reason}"));
    let data = fs::read(path).map_err(|failure| unreadable(&failure.to_string()))?;
    decode_text(data).ok_or_else(|| unreadable("save the file as UTF-8"))
}

fn not_empty(secret: &str, source: &str) -> Result<String, Error> {
    if secret.is_empty() {
        return Err(Error::invalid_request(format_args!("{source} is empty")));
    }
    Ok(secret.into())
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
