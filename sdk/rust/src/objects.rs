//! Uploads files to the object store of a mailbox. reference.rs has the format, and content.rs reads.
//!
//! Memory is bounded: the client holds a few parts of a file. Each part is a request with its own deadline and retries.

use std::cell::RefCell;
use std::io::{self, Cursor};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::digest::{Context, SHA256};
use serde::{Serialize, Serializer};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::client::Client;
use crate::commands::Request;
use crate::errors::Error;
use crate::message::{Json, Payload, Receipt, public_address};
use crate::options::{Headers, Reply, SendMessage, SendOptions};
use crate::reference::{OBJECT, Reference, hex, too_large};
use crate::retry::in_order;
use crate::sealing::new_id;
use crate::task::Task;
use crate::wire::{check_mailbox, reply_fields, send_headers, subject};

const OBJECT_BYTES_MAX: u64 = 4 << 30; // the limit of the broker
const PART_BYTES_MAX: usize = 512 * 1024; // in base64, it still fits into a reply of the usual size
pub(crate) const PARTS_IN_FLIGHT: usize = 4; // they share a commit
const PART_TIMEOUT: Duration = Duration::from_secs(30); // at least: a failure loses the whole upload
const SLOW_PART: Duration = Duration::from_millis(250); // several slower parts would delay a PING until the client reconnects

type Stream = Pin<Box<dyn AsyncRead + Send>>;

/// Content of up to 4 GiB, for [`Client::send_file`], or as the whole result of a function: `Ok(mq9::File::from("report.pdf"))`.
#[derive(Clone)]
pub struct File {
    path: PathBuf,
    stream: Option<Arc<Mutex<Option<Stream>>>>,
}

impl<T: AsRef<Path>> From<T> for File {
    fn from(path: T) -> Self {
        Self { path: path.as_ref().into(), stream: None }
    }
}

impl File {
    /// The bytes of a stream, whose size need not be known. It can be sent once.
    pub fn from_reader(reader: impl AsyncRead + Send + 'static) -> Self {
        Self { path: "the stream".into(), stream: Some(Arc::new(Mutex::new(Some(Box::pin(reader))))) }
    }

    pub(crate) async fn open(self) -> Result<Reader, Error> {
        let Self { path, stream } = self;
        let stream: Stream = match stream {
            Some(shared) => {
                shared.lock().unwrap().take().ok_or_else(|| Error::invalid_request("the stream is sent already"))?
            }
            None => {
                let file = tokio::fs::File::open(&path).await.map_err(|failure| file_error(&path, failure))?;
                check_size(file.metadata().await.map_or(0, |metadata| metadata.len()))?;
                Box::pin(file)
            }
        };
        Ok(Reader { path, stream })
    }
}

thread_local! {
    /// While a result is converted: the file that it contains. The type of a result is any `Serialize`, so only this finds it.
    static FOUND: RefCell<Option<Option<File>>> = const { RefCell::new(None) };
}

const ONLY_WHOLE: &str = "a file can only be the whole result of a function, or the content of `send_file` and `submit_file`";

impl Serialize for File {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let is_result = FOUND.with_borrow_mut(|found| found.as_mut().map(|file| *file = Some(self.clone())).is_some());
        if is_result { serializer.serialize_unit() } else { Err(serde::ser::Error::custom(ONLY_WHOLE)) }
    }
}

/// What a function has returned.
pub(crate) enum Returned {
    Value(Value),
    File(File),
}

impl Returned {
    pub fn new(result: &impl Serialize) -> Result<Self, Error> {
        FOUND.set(Some(None));
        let (value, file) = (Json::named(result, "result"), FOUND.take().flatten());
        match (value?.0, file) {
            (value, None) => Ok(Self::Value(value)),
            (Value::Null, Some(file)) => Ok(Self::File(file)),
            _ => Err(Error::invalid_request(ONLY_WHOLE)),
        }
    }
}

/// An open file.
pub(crate) struct Reader {
    path: PathBuf,
    stream: Stream,
}

impl Reader {
    /// `count` bytes, or fewer at the end.
    async fn read(&mut self, count: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::with_capacity(count);
        let read = (&mut self.stream).take(count as u64).read_to_end(&mut bytes).await;
        read.map_err(|failure| file_error(&self.path, failure))?;
        Ok(bytes)
    }
}

/// The error of the client that an `io::Error` contains, or one that names the file.
pub(crate) fn file_error(path: &Path, failure: io::Error) -> Error {
    failure.downcast().unwrap_or_else(|failure| Error::invalid_request(format_args!("{}: {failure}", path.display())))
}

fn check_size(size: u64) -> Result<(), Error> {
    if size > OBJECT_BYTES_MAX {
        return Err(too_large(&format!("a file can have {OBJECT_BYTES_MAX} bytes, and this one has at least {size}")));
    }
    Ok(())
}

impl Client {
    /// Send the content of a path or a [`File`], as [`send`](Self::send) does. Above half of `max_payload`, the message contains
    /// a reference, and readers use [`Message::open`](crate::Message::open) or [`Message::save`](crate::Message::save).
    pub fn send_file(&self, mail_address: &str, file: impl Into<File>) -> SendMessage<Reply<Receipt>> {
        self.with_file(mail_address, file.into(), |client, address, payload| client.send(address, payload))
    }

    /// Open a task for a file; see [`send_file`](Self::send_file) and [`submit`](Self::submit).
    pub fn submit_file(&self, mail_address: &str, file: impl Into<File>) -> SendMessage<Reply<Task>> {
        self.with_file(mail_address, file.into(), |client, address, payload| client.submit(address, payload))
    }

    fn with_file<T: 'static>(
        &self, mail_address: &str, file: File, send: fn(&Self, &str, Payload) -> SendMessage<Reply<T>>,
    ) -> SendMessage<Reply<T>> {
        let (client, address) = (self.clone(), mail_address.to_owned());
        SendMessage::call(move |mut options| async move {
            let payload = client.file_payload(&address, file, &mut options).await?;
            let mut call = send(&client, &address, payload.into());
            call.options = options;
            call.await
        })
    }

    /// The bytes of a file if they are few, else the reference to its upload, whose header is added to the options.
    async fn file_payload(&self, address: &str, file: File, options: &mut SendOptions) -> Result<Vec<u8>, Error> {
        send_headers(options.clone(), None)?; // wrong options must fail before a long upload
        options.seal_for.as_ref().map(|name| self.core.sealer.recipient(name)).transpose()?;
        let headers = options.headers.get_or_insert_default();
        headers.retain(|name, _| !name.eq_ignore_ascii_case(OBJECT));
        let (mut reader, inline_max) = (file.open().await?, self.core.connection.payload_max() / 2);
        let beginning = reader.read(inline_max + 1).await?;
        if beginning.len() <= inline_max {
            return Ok(beginning);
        }
        check_mailbox(address, "send_file")?;
        reader.stream = Box::pin(Cursor::new(beginning).chain(reader.stream));
        let put = |part: Arc<[u8]>, headers| async move { self.put_part(address, &part, headers).await };
        let reference = self.upload(address, reader, options.seal_for.is_some(), put).await?;
        headers.insert(OBJECT.into(), reference.header());
        Ok(reference.to_value().to_string().into())
    }

    /// Store the content as a new object, each part with `put`. Empty content is one empty part.
    pub(crate) async fn upload<F: Future<Output = Result<(), Error>>>(
        &self, address: &str, mut reader: Reader, is_sealed: bool, put: impl Fn(Arc<[u8]>, Headers) -> F,
    ) -> Result<Reference, Error> {
        let key = if is_sealed { BASE64.encode(rand::random::<[u8; 32]>()) } else { String::new() };
        let mut reference = Reference { id: new_id(), mailbox: public_address(address).into(), key, ..Default::default() };
        let part_bytes = (self.core.connection.payload_max() / 2).clamp(1, PART_BYTES_MAX);
        let (mut hash, mut width, mut has_ended) = (Context::new(&SHA256), 1, false);
        while !has_ended {
            let mut puts = Vec::new();
            while puts.len() < width && !has_ended {
                let (content, number) = (reader.read(part_bytes).await?, reference.parts);
                has_ended = content.len() < part_bytes;
                if !content.is_empty() || number == 0 {
                    hash.update(&content);
                    (reference.size, reference.parts) = (reference.size + content.len() as u64, number + 1);
                    let headers = [(OBJECT.into(), reference.id.clone()), ("mq9-part".into(), number.to_string())];
                    puts.push(put(reference.encrypt(number, content)?.into(), headers.into()));
                }
            }
            check_size(reference.size)?;
            let (start, slow) = (Instant::now(), SLOW_PART * puts.len() as u32);
            in_order(puts).await.into_iter().collect::<Result<(), _>>()?;
            width = if start.elapsed() < slow { PARTS_IN_FLIGHT } else { 1 };
        }
        Ok(Reference { sha256: hex(&hash), ..reference })
    }

    /// Returns once the part is durable.
    pub(crate) async fn put_part(&self, address: &str, part: &[u8], headers: Headers) -> Result<(), Error> {
        let request = Request { headers, ..Request::new(subject("OBJECT.PUT", &[address])?) };
        match self.for_parts().exchange(&request, |_| part.to_vec(), reply_fields).await.0 {
            Err(failure) if failure.code() == "UNKNOWN_COMMAND" => Err(too_large("this broker stores no files; upgrade it")),
            result => result.map(drop),
        }
    }

    /// A part needs longer than other requests.
    pub(crate) fn for_parts(&self) -> Self {
        self.with_timeout(self.timeout.max(PART_TIMEOUT))
    }
}
