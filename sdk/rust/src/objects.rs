//! Uploads files to the object store of a mailbox. reference.rs has the format, and content.rs reads.
//!
//! Memory is bounded: the client holds a few parts of a file. Each part is a request with its own deadline and retries.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Cursor};
use std::mem::take;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::digest::{Context, SHA256};
use serde::Serialize;
use serde_json::Value;
use tokio::io::AsyncReadExt;

use crate::client::Client;
use crate::commands::Request;
use crate::errors::Error;
use crate::file::{File, Stream, finding_files, replace_parts};
use crate::long_numbers;
use crate::message::{Payload, Receipt, json, not_json, public_address};
use crate::options::{Headers, Reply, SendMessage, SendOptions};
use crate::reference::{FILES, OBJECT, Reference, cluster_of, hex, too_large};
use crate::retry::in_order;
use crate::sealing::{SEALED, new_id};
use crate::task::Task;
use crate::wire::{reply_fields, send_headers, subject};

const OBJECT_BYTES_MAX: u64 = 4 << 30; // the limit of the broker
const FILES_MAX: usize = 32; // in one value; the limit of the broker
pub(crate) const PART_BYTES_MAX: usize = 512 * 1024; // in base64, it still fits into a reply of the usual size
pub(crate) const PARTS_IN_FLIGHT: usize = 4; // they share a commit
/// In the place of a task: the caller needs only the digest of a file.
pub(crate) const DRY_RUN: &str = "dry run";
const PART_TIMEOUT: Duration = Duration::from_secs(30); // at least: a failure loses the whole upload
const SLOW_PART: Duration = Duration::from_millis(250); // several would delay lease renewals

/// A value of the program, with the files whose marks it contains.
pub(crate) struct WithFiles {
    pub value: Value,
    pub files: Vec<File>,
}

impl WithFiles {
    pub fn of_result(result: &impl Serialize) -> Result<Self, Error> {
        let (value, files) = finding_files(result, "result", long_numbers::to_value);
        Ok(Self {
            value: value?,
            files,
        })
    }

    /// The local file that is the whole value. Clients of earlier releases can read it too.
    pub fn whole_file(&self) -> Option<&File> {
        self.files
            .iter()
            .find(|file| self.value == file.mark && file.reference().is_none())
    }

    /// The value with references, and the header `mq9-files`. Files outside `cluster` are copied.
    pub async fn store<F: Future<Output = Result<Reference, Error>>>(
        mut self,
        cluster: &str,
        is_sealed: bool,
        upload: impl Fn(Reader) -> F,
    ) -> Result<(Value, Headers), Error> {
        let files: BTreeMap<_, _> = self
            .files
            .into_iter()
            .map(|file| (file.mark.clone(), file))
            .collect();
        if files.len() > FILES_MAX {
            return Err(Error::invalid_request(format_args!(
                "a value can have {FILES_MAX} files, not {}",
                files.len()
            )));
        }
        let (mut references, mut entries) = (BTreeMap::new(), BTreeSet::new());
        for (mark, file) in files {
            // A plain value must not show a key, and a sealed one must not have plain content.
            let stored = match file
                .reference()
                .filter(|reference| reference.key.is_empty() != is_sealed)
                .filter(|reference| cluster_of(&reference.mailbox) == cluster)
            {
                Some(reference) => reference.clone(),
                None => upload(Reader::open(&file).await?).await?,
            };
            entries.insert(format!("{} {}", stored.header(), stored.mailbox));
            let (name, media_type) = (file.name().into(), file.media_type().into());
            references.insert(
                mark,
                Reference {
                    name,
                    media_type,
                    kind: String::new(),
                    ..stored
                },
            );
        }
        replace_parts(&mut self.value, &|part| {
            references.get(part.as_str()?).map(Reference::to_value)
        });
        Ok((
            self.value,
            [(FILES.into(), Vec::from_iter(entries).join(","))].into(),
        ))
    }
}

/// An open file.
pub(crate) struct Reader {
    path: PathBuf,
    stream: Stream,
}

impl Reader {
    pub async fn open(file: &File) -> Result<Self, Error> {
        check_size(file.size().unwrap_or_default())?;
        Ok(Self {
            path: file.path().into(),
            stream: file.open().await?,
        })
    }

    /// `count` bytes, or fewer at the end.
    async fn read(&mut self, count: usize) -> Result<Vec<u8>, Error> {
        let mut bytes = Vec::with_capacity(count);
        let read = (&mut self.stream)
            .take(count as u64)
            .read_to_end(&mut bytes)
            .await;
        read.map_err(|failure| file_error(&self.path, failure))?;
        Ok(bytes)
    }
}

/// The error of the client that an `io::Error` contains, or one that names the file.
pub(crate) fn file_error(path: &Path, failure: io::Error) -> Error {
    failure.downcast().unwrap_or_else(|failure| {
        Error::invalid_request(format_args!("{}: {failure}", path.display()))
    })
}

fn check_size(size: u64) -> Result<(), Error> {
    if size > OBJECT_BYTES_MAX {
        return Err(too_large(&format!(
            "a file can have {OBJECT_BYTES_MAX} bytes, and this one has at least {size}"
        )));
    }
    Ok(())
}

impl Client {
    /// Send the content of a path or a [`File`], as [`send`](Self::send) does. Above half of `max_payload`, the message contains
    /// a reference, and readers use [`Message::open`](crate::Message::open) or [`Message::save`](crate::Message::save).
    pub fn send_file(
        &self,
        mail_address: &str,
        file: impl Into<File>,
    ) -> SendMessage<Reply<Receipt>> {
        let (client, address, file) = (self.clone(), mail_address.to_owned(), file.into());
        SendMessage::call(move |mut options| async move {
            client.check_options(&options)?;
            let mut call = client.send(
                &address,
                client
                    .file_payload(&address, &file, &mut options, None)
                    .await?,
            );
            call.options = options;
            call.await
        })
    }

    /// Open a task for a file; see [`send_file`](Self::send_file) and [`submit`](Self::submit).
    pub fn submit_file(
        &self,
        mail_address: &str,
        file: impl Into<File>,
    ) -> SendMessage<Reply<Task>> {
        self.submit(mail_address, json(&file.into()))
    }

    /// Wrong options must fail before a long upload.
    fn check_options(&self, options: &SendOptions) -> Result<(), Error> {
        send_headers(options.clone(), None)?;
        options
            .seal_for
            .as_ref()
            .map(|name| self.core.sealer.recipient(name))
            .transpose()
            .map(drop)
    }

    /// Store the files in the payload of a task, and add their header to the options. A subtask has a `parent`.
    pub(crate) async fn attach_files(
        &self,
        address: &str,
        payload: &mut Payload,
        options: &mut SendOptions,
        parent: Option<&str>,
    ) -> Result<(), Error> {
        if payload.files.is_empty() {
            return Ok(());
        }
        self.check_options(options)?;
        let input = WithFiles {
            files: take(&mut payload.files),
            value: long_numbers::parse(payload.bytes()?).map_err(not_json)?,
        };
        if let Some(file) = input.whole_file() {
            *payload = Box::pin(self.file_payload(address, file, options, parent))
                .await?
                .into();
            return Ok(());
        }
        let address = &Box::pin(self.pin_recipient(address, options)).await?;
        let is_sealed = options.seal_for.is_some();
        let upload = |reader| self.upload_to(address, reader, is_sealed, parent);
        let (value, header) = Box::pin(input.store(cluster_of(address), is_sealed, upload)).await?;
        options.headers.get_or_insert_default().extend(header);
        *payload = json(&value);
        payload.data = Ok(long_numbers::json_text(&value).into_bytes());
        Ok(())
    }

    /// The bytes of a file if they are few, else the reference to its upload, whose header is added to the options.
    async fn file_payload(
        &self,
        address: &str,
        file: &File,
        options: &mut SendOptions,
        parent: Option<&str>,
    ) -> Result<Vec<u8>, Error> {
        options
            .headers
            .get_or_insert_default()
            .retain(|name, _| !name.eq_ignore_ascii_case(OBJECT));
        let (mut reader, inline_max) = (
            Reader::open(file).await?,
            self.core.connection.payload_max() / 2,
        );
        let beginning = reader.read(inline_max + 1).await?;
        if beginning.len() <= inline_max {
            return Ok(beginning);
        }
        let address = &self.pin_recipient(address, options).await?;
        reader.stream = Box::pin(Cursor::new(beginning).chain(reader.stream));
        let reference = self
            .upload_to(address, reader, options.seal_for.is_some(), parent)
            .await?;
        options
            .headers
            .get_or_insert_default()
            .insert(OBJECT.into(), reference.header());
        Ok(reference.to_value().to_string().into())
    }

    /// Upload to an address or a name.
    async fn upload_to(
        &self,
        to: &str,
        reader: Reader,
        is_sealed: bool,
        parent: Option<&str>,
    ) -> Result<Reference, Error> {
        let put = |part: Arc<[u8]>, headers: Headers| async move {
            let (part, headers) = (&part, &headers);
            self.at_address(to, |address| async move {
                self.put_part(&address, part, headers.clone(), parent).await
            })
            .await
        };
        self.upload(to, reader, is_sealed, put).await
    }

    /// Store the content as a new object, each part with `put`. Empty content is one empty part.
    pub(crate) async fn upload<F: Future<Output = Result<(), Error>>>(
        &self,
        address: &str,
        mut reader: Reader,
        is_sealed: bool,
        put: impl Fn(Arc<[u8]>, Headers) -> F,
    ) -> Result<Reference, Error> {
        let key = if is_sealed {
            BASE64.encode(rand::random::<[u8; 32]>())
        } else {
            String::new()
        };
        let mut reference = Reference {
            id: new_id(),
            key,
            ..Default::default()
        };
        let part_bytes = (self.core.connection.payload_max() / 2).clamp(1, PART_BYTES_MAX);
        let (mut hash, mut width, mut has_ended) = (Context::new(&SHA256), 1, false);
        while !has_ended {
            let mut puts = Vec::new();
            while puts.len() < width && !has_ended {
                let (content, number) = (reader.read(part_bytes).await?, reference.parts);
                has_ended = content.len() < part_bytes;
                if !content.is_empty() || number == 0 {
                    hash.update(&content);
                    (reference.size, reference.parts) =
                        (reference.size + content.len() as u64, number + 1);
                    let mut headers = Headers::from([
                        (OBJECT.into(), reference.id.clone()),
                        ("mq9-part".into(), number.to_string()),
                    ]);
                    if is_sealed {
                        headers.insert(SEALED.into(), "part".into());
                    }
                    puts.push(put(reference.encrypt(number, content)?.into(), headers));
                }
            }
            check_size(reference.size)?;
            let (start, count) = (Instant::now(), puts.len());
            in_order(puts)
                .await
                .into_iter()
                .collect::<Result<(), _>>()?;
            width = self.parts_in_flight(count, start.elapsed());
        }
        Ok(Reference {
            sha256: hex(&hash),
            mailbox: public_address(&self.known_address(address)).into(),
            ..reference
        })
    }

    /// Returns once the part is durable. A part that a running `task` needs may use the overdraft of a limit.
    pub(crate) async fn put_part(
        &self,
        address: &str,
        part: &[u8],
        mut headers: Headers,
        task: Option<&str>,
    ) -> Result<(), Error> {
        if task == Some(DRY_RUN) {
            return Ok(());
        }
        headers.extend(task.map(|task| ("mq9-for-task".into(), task.into())));
        let request = Request {
            headers,
            ..Request::new(subject("OBJECT.PUT", &[address])?)
        };
        self.for_parts()
            .exchange(&request, |_| part.to_vec(), reply_fields)
            .await
            .0
            .map(drop)
    }

    /// How many parts a transfer has in flight next, after `count` parts have taken this time. It
    /// begins with one, so that other requests get through on a slow link.
    pub(crate) fn parts_in_flight(&self, count: usize, time: Duration) -> usize {
        let is_quick = time < SLOW_PART * count as u32;
        if is_quick && !self.core.connection.congestion().is_congested() {
            PARTS_IN_FLIGHT
        } else {
            1
        }
    }

    /// A part needs longer than other requests.
    pub(crate) fn for_parts(&self) -> Self {
        Self {
            timeout: self.timeout.max(PART_TIMEOUT),
            ..self.clone()
        }
    }
}
