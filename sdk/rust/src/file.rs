//! Files, and how they stand in the values of a program. objects.rs uploads them, and content.rs reads.
//!
//! A value is any type that serde can convert, and serde passes no context. So the files of a value, and the client that can read
//! them, are in variables of the thread during a conversion.

use std::cell::RefCell;
use std::fmt;
use std::io::Cursor;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::thread::LocalKey;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;
use tokio::io::AsyncRead;

use crate::client::Client;
use crate::content::{Content, read_all, save};
use crate::errors::Error;
use crate::finite::check;
use crate::message::not_json;
use crate::objects::file_error;
use crate::reference::Reference;
use crate::sealing::new_id;
use crate::sets::Sorted;

pub(crate) const ONLY_IN_TASKS: &str =
    "a file can only be in the payload of `submit` or `call`, or in the result of a function";

pub(crate) type Stream = Pin<Box<dyn AsyncRead + Send>>;
/// The client that reads the files of a value. Programs can pass such values to `catch_unwind`.
pub(crate) type Origin = Arc<AssertUnwindSafe<Client>>;

/// Content of up to 4 GiB: `mq9::File::from("report.pdf")`. It is the whole input or result of a task, or any field of it. A file
/// that has arrived goes into a subtask or a result without a download.
#[derive(Clone)]
pub struct File {
    source: Source,
    name: String,
    media_type: String,
    pub(crate) mark: String, // stands for the file in a value until it has a reference
}

#[derive(Clone)]
enum Source {
    Path(PathBuf),
    Stream(Arc<Mutex<Option<Stream>>>),
    Bytes(Arc<[u8]>),
    Stored(Origin, Box<Reference>),
}

impl<T: AsRef<Path>> From<T> for File {
    fn from(path: T) -> Self {
        let path = path.as_ref();
        Self::new(Source::Path(path.into()))
            .with_name(path.file_name().unwrap_or_default().to_string_lossy())
    }
}

impl File {
    fn new(source: Source) -> Self {
        Self {
            source,
            name: String::new(),
            media_type: String::new(),
            mark: new_id(),
        }
    }

    pub(crate) fn stored(origin: Origin, reference: Reference) -> Self {
        let (name, media_type) = (reference.name.clone(), reference.media_type.clone());
        Self {
            name,
            media_type,
            ..Self::new(Source::Stored(origin, reference.into()))
        }
    }

    /// The bytes of a stream, whose size need not be known. It can be sent once.
    pub fn from_reader(reader: impl AsyncRead + Send + 'static) -> Self {
        Self::new(Source::Stream(Arc::new(Mutex::new(Some(Box::pin(reader))))))
    }

    /// Content that is in memory.
    pub fn from_bytes(content: impl AsRef<[u8]>) -> Self {
        Self::new(Source::Bytes(content.as_ref().into()))
    }

    /// Returns the same content with another name.
    pub fn with_name(self, name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            mark: new_id(),
            ..self
        }
    }

    /// Returns the same content with a media type, for example "application/pdf".
    pub fn with_media_type(self, media_type: impl Into<String>) -> Self {
        Self {
            media_type: media_type.into(),
            mark: new_id(),
            ..self
        }
    }

    /// The name, or "". The sender has chosen it, so it is not safe as a path.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The media type, or "".
    pub fn media_type(&self) -> &str {
        &self.media_type
    }

    /// The number of bytes, if it is known. That of a file that has arrived is always known.
    pub fn size(&self) -> Option<u64> {
        match &self.source {
            Source::Path(path) => path.metadata().ok().map(|metadata| metadata.len()),
            Source::Stream(_) => None,
            Source::Bytes(content) => Some(content.len() as u64),
            Source::Stored(_, reference) => Some(reference.size),
        }
    }

    /// The content as a stream.
    pub async fn open(&self) -> Result<Pin<Box<dyn AsyncRead + Send>>, Error> {
        Ok(match &self.source {
            Source::Path(path) => Box::pin(
                tokio::fs::File::open(path)
                    .await
                    .map_err(|failure| file_error(path, failure))?,
            ),
            Source::Stream(shared) => shared
                .lock()
                .unwrap()
                .take()
                .ok_or_else(|| Error::invalid_request("the stream is sent already"))?,
            Source::Bytes(content) => Box::pin(Cursor::new(content.clone())),
            Source::Stored(client, reference) => {
                Box::pin(Content::stored(client, *reference.clone()))
            }
        })
    }

    /// Read all of the content into memory.
    pub async fn bytes(&self) -> Result<Vec<u8>, Error> {
        read_all(self.open().await?).await
    }

    /// Write the content to a file, which appears only when it is complete.
    pub async fn save(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        save(self.open().await?, path.as_ref()).await
    }

    /// What errors call the file.
    pub(crate) fn path(&self) -> &Path {
        if let Source::Path(path) = &self.source {
            path
        } else {
            Path::new("the stream")
        }
    }

    pub(crate) fn reference(&self) -> Option<&Reference> {
        if let Source::Stored(_, reference) = &self.source {
            Some(reference)
        } else {
            None
        }
    }
}

impl fmt::Debug for File {
    /// Shows the file without the name, which can be a part of a sealed value.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("File")
            .field("size", &self.size())
            .finish_non_exhaustive()
    }
}

thread_local! {
    static FOUND: RefCell<Option<Vec<File>>> = const { RefCell::new(None) };
    static ORIGIN: RefCell<Option<Origin>> = const { RefCell::new(None) };
}

/// Gives a variable its earlier value again, also after a panic.
struct Restore<T: 'static>(&'static LocalKey<RefCell<Option<T>>>, Option<T>);

impl<T> Drop for Restore<T> {
    fn drop(&mut self) {
        self.0.set(self.1.take());
    }
}

/// Check and serialize a value, and return its files too. An error calls the value `name`.
pub(crate) fn finding_files<'a, V: Serialize + ?Sized, T>(
    value: &'a V,
    name: &str,
    encode: fn(&Sorted<&'a V>) -> serde_json::Result<T>,
) -> (Result<T, Error>, Vec<File>) {
    let _restore = Restore(&FOUND, FOUND.replace(Some(Vec::new())));
    let checked = check(value, name);
    FOUND.set(Some(Vec::new())); // the check has visited them too
    (
        checked.and_then(|()| encode(&Sorted(value)).map_err(not_json)),
        FOUND.take().unwrap_or_default(),
    )
}

/// Deserialize a value. Its references are files only if it has an origin.
pub(crate) fn reading_files<T>(origin: Option<Origin>, decode: impl FnOnce() -> T) -> T {
    let _restore = Restore(&ORIGIN, ORIGIN.replace(origin));
    decode()
}

/// The origin of the value that is being deserialized.
pub(crate) fn current_origin() -> Option<Origin> {
    ORIGIN.with_borrow(Clone::clone)
}

impl Client {
    pub(crate) fn origin(&self) -> Origin {
        Arc::new(AssertUnwindSafe(self.without_end()))
    }
}

impl Serialize for File {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let added =
            FOUND.with_borrow_mut(|found| found.as_mut().map(|files| files.push(self.clone())));
        added.ok_or_else(|| ser::Error::custom(ONLY_IN_TASKS))?;
        serializer.serialize_str(&self.mark)
    }
}

impl<'de> Deserialize<'de> for File {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let found = current_origin().zip(Reference::of_file(&Value::deserialize(deserializer)?));
        found
            .map(|(origin, reference)| Self::stored(origin, reference))
            .ok_or_else(|| de::Error::custom("expected a file"))
    }
}

/// A value that has arrived. If it becomes a payload or a result, its files go with it.
pub(crate) fn passed_on(mut value: Value, origin: &Origin) -> Value {
    replace_parts(&mut value, &|part| {
        serde_json::to_value(File::stored(origin.clone(), Reference::of_file(part)?)).ok()
    });
    value
}

/// Replace each part of a value for which the function has a replacement.
pub(crate) fn replace_parts(value: &mut Value, replacement: &impl Fn(&Value) -> Option<Value>) {
    match (replacement(value), value) {
        (Some(new), value) => *value = new,
        (None, Value::Array(items)) => items
            .iter_mut()
            .for_each(|item| replace_parts(item, replacement)),
        (None, Value::Object(fields)) => fields
            .values_mut()
            .for_each(|field| replace_parts(field, replacement)),
        _ => {}
    }
}
