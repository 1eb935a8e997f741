//! Reads the content of a message or a result as a stream, whether it is inline or an object of the mailbox.

use std::io::{self, Cursor};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Instant;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::json;
use tokio::fs;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};

use crate::client::Client;
use crate::commands::Request;
use crate::errors::Error;
use crate::file::{File, Origin};
use crate::message::Message;
use crate::objects::file_error;
use crate::options::Reply;
use crate::reference::{FILES, OBJECT, PartChecker, Reference, corrupted, has_objects, too_large};
use crate::retry::in_order;
use crate::wire::{header, random_hex, subject};

const LOADED_BYTES_MAX: u64 = 256 << 20; // what the client holds in memory without an explicit request

/// The content of a message or a result, as an [`AsyncRead`]. Instead of the last bytes, it returns the error `DATA_DAMAGED` if
/// the size or the SHA-256 is wrong. Its `io::Error` contains the [`Error`].
pub struct Content {
    size: u64,
    arrived: Cursor<Vec<u8>>,
    download: Option<Download>,
    next: Option<Reply<(Download, Vec<u8>)>>,
}

/// How far the download of an object has come.
#[derive(Clone)]
struct Download {
    client: Client,
    checker: PartChecker,
    parts_in_flight: usize,
}

impl Content {
    pub(crate) fn inline(bytes: Vec<u8>) -> Self {
        Self {
            size: bytes.len() as u64,
            arrived: Cursor::new(bytes),
            download: None,
            next: None,
        }
    }

    pub(crate) fn stored(client: &Client, reference: Reference) -> Self {
        let size = reference.size;
        Self {
            size,
            download: Some(Download {
                client: client.for_parts(),
                checker: PartChecker::new(reference),
                parts_in_flight: 1,
            }),
            ..Self::inline(Vec::new())
        }
    }

    /// The number of bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Read all of the content into memory.
    pub async fn bytes(self) -> Result<Vec<u8>, Error> {
        read_all(self).await
    }

    /// Reads all of the content for the client itself. Above the limit, the error has the hint.
    pub(crate) async fn load(self, hint: &str) -> Result<Vec<u8>, Error> {
        if self.size > LOADED_BYTES_MAX {
            return Err(too_large(&format!(
                "{} bytes, and the client loads up to {LOADED_BYTES_MAX}; use {hint}",
                self.size
            )));
        }
        self.bytes().await
    }

    /// Write the content to a file, which appears only when it is complete.
    pub async fn save(self, path: impl AsRef<Path>) -> Result<(), Error> {
        save(self, path.as_ref()).await
    }
}

pub(crate) async fn read_all(mut content: impl AsyncRead + Unpin) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    content
        .read_to_end(&mut bytes)
        .await
        .map_err(|failure| file_error(Path::new("the content"), failure))?;
    Ok(bytes)
}

pub(crate) async fn save(content: impl AsyncRead + Unpin, path: &Path) -> Result<(), Error> {
    let temporary = Temporary(path.with_file_name(format!(".mq9-{}.part", random_hex())));
    let saving = async {
        let mut file = fs::File::create_new(&temporary.0).await?;
        tokio::io::copy_buf(
            &mut tokio::io::BufReader::with_capacity(1 << 20, content),
            &mut file,
        )
        .await?;
        file.flush().await?;
        file.sync_all().await?; // the program acknowledges the message next
        fs::rename(&temporary.0, path).await
    };
    saving.await.map_err(|failure| file_error(path, failure))
}

/// Removes a file, also if the program cancels the call.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

impl AsyncRead for Content {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        while this.arrived.position() == this.arrived.get_ref().len() as u64 {
            let Some(download) = this
                .download
                .as_mut()
                .filter(|each| each.checker.count < each.checker.reference.parts)
            else {
                break;
            };
            let next = this
                .next
                .get_or_insert_with(|| Box::pin(next_parts(download.clone())));
            let result = ready!(next.as_mut().poll(context));
            this.next = None;
            let (advanced, content) = result.map_err(io::Error::other)?; // after an error, the next call tries again
            (*download, this.arrived) = (advanced, Cursor::new(content));
        }
        Pin::new(&mut this.arrived).poll_read(context, buffer)
    }
}

/// The content of the next few parts.
async fn next_parts(download: Download) -> Result<(Download, Vec<u8>), Error> {
    let Download {
        client,
        mut checker,
        parts_in_flight,
    } = download;
    let start = Instant::now();
    let target = subject("OBJECT.GET", &[&checker.reference.mailbox])?;
    let get = |part| {
        let (client, request, fields) = (
            &client,
            Request::new(target.clone()),
            json!({"id": checker.reference.id, "part": part}),
        );
        async move { client.send_command(request, &fields).await }
    };
    let replies = in_order(
        (checker.count..checker.reference.parts)
            .take(parts_in_flight)
            .map(get)
            .collect(),
    )
    .await;
    let parts_in_flight = client.parts_in_flight(replies.len(), start.elapsed());
    let mut content = Vec::new();
    for reply in replies {
        let part = reply?["data"]
            .as_str()
            .and_then(|text| BASE64.decode(text).ok());
        content.extend(
            checker.add(part.ok_or_else(|| corrupted("a part of the content is not base64"))?)?,
        );
    }
    Ok((
        Download {
            client,
            checker,
            parts_in_flight,
        },
        content,
    ))
}

impl Message {
    /// Whether the content is in the object store of the mailbox, and `payload` is only a reference.
    pub fn is_reference(&self) -> bool {
        let is_file = || {
            serde_json::from_slice(&self.payload)
                .is_ok_and(|value| Reference::of_file(&value).is_some())
        };
        self.seal_error.is_empty()
            && (header(&self.headers, OBJECT).is_some()
                || (header(&self.headers, FILES).is_some() && is_file()))
    }

    /// This client reads the references of the message, if it has any.
    pub(crate) fn read_with(&mut self, client: &Client) {
        self.objects = has_objects(&self.headers).then(|| client.origin());
    }

    /// The origin of the files in the value, if it has any.
    pub(crate) fn origin(&self) -> Option<Origin> {
        self.objects
            .clone()
            .filter(|_| header(&self.headers, FILES).is_some())
    }

    /// The whole content as a file, for example to pass it on: `task.submit(address, mq9::json(&task.message.file()?))`.
    pub fn file(&self) -> Result<File, Error> {
        match &self.objects {
            Some(origin) if self.is_reference() => Ok(File::stored(
                origin.clone(),
                Reference::from_payload(&self.payload)?,
            )),
            _ => self.content().map(File::from_bytes),
        }
    }

    /// The number of bytes of the content.
    pub fn size(&self) -> u64 {
        let reference = self
            .is_reference()
            .then(|| Reference::from_payload(&self.payload).ok())
            .flatten();
        reference.map_or(self.payload.len() as u64, |reference| reference.size)
    }

    /// The content as a stream, also of a large file. Read it before the message is acknowledged.
    pub fn open(&self) -> Result<Content, Error> {
        match &self.objects {
            Some(client) if self.is_reference() => Ok(Content::stored(
                client,
                Reference::from_payload(&self.payload)?,
            )),
            _ => Ok(Content::inline(self.content()?.to_vec())),
        }
    }

    /// Write the content to a file, which appears only when it is complete.
    pub async fn save(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        self.open()?.save(path).await
    }

    /// The message with its content as the payload, for `text`, `value` and `json`. Above 256 MiB, the error is
    /// `PAYLOAD_TOO_LARGE`.
    pub async fn loaded(&self) -> Result<Self, Error> {
        let mut message = self.clone();
        if self.is_reference() {
            message.payload = self.open()?.load("`open` or `save`").await?;
            let mark = if header(&self.headers, OBJECT).is_some() {
                OBJECT
            } else {
                FILES
            };
            message
                .headers
                .retain(|name, _| !name.eq_ignore_ascii_case(mark));
        }
        Ok(message)
    }
}
