//! The agent key: programs with the same key run the same agents, and nobody else reads their mail.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{Error, ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Once;

use tracing::warn;

use crate::text_files::decode_text;
use crate::wire::random_hex;

pub(crate) const VARIABLE: &str = "MQ9_AGENT_KEY";
const FILE: &str = "agent-key";

/// File systems in memory, and the layers of containers: their files end with the machine or the container.
const TEMPORARY: [&str; 5] = ["aufs", "fuse-overlayfs", "overlay", "ramfs", "tmpfs"];

/// The key in the environment, or in the file that all programs of a user share. Creates this file. Without a file that outlives
/// the program, the key is empty. A file that exists and cannot be read is an error.
pub(crate) fn own_key() -> Result<String, crate::Error> {
    static WARNING: Once = Once::new(); // one is enough for a program
    let key = variable(VARIABLE);
    let result = if key.is_empty() { file_key() } else { Ok(key) };
    result.or_else(|failure| {
        if failure.kind() == ErrorKind::InvalidData {
            return Err(crate::Error::invalid_request(failure));
        }
        WARNING.call_once(|| {
            warn!(
                "the mailboxes of new agents have no owner, so every client can read them, because there is no agent key: {failure}. \
                 Set {VARIABLE} to the same secret text for all programs that run these agents"
            );
        });
        Ok(String::new())
    })
}

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_default().trim().into()
}

/// The key, or an empty text if there is none. This creates no file.
pub(crate) fn known_key() -> String {
    let key = variable(VARIABLE);
    if key.is_empty() {
        folder()
            .and_then(|folder| read_key(&folder.join(FILE)))
            .unwrap_or_default()
    } else {
        key
    }
}

fn folder() -> Result<PathBuf, Error> {
    let settings = match variable("XDG_CONFIG_HOME") {
        folder if folder.is_empty() => std::env::home_dir()
            .ok_or_else(|| Error::other("the user has no home folder"))?
            .join(".config"),
        folder => PathBuf::from(folder),
    };
    Ok(settings.join("mq9"))
}

fn file_key() -> Result<String, Error> {
    let folder = folder()?;
    let file = folder.join(FILE);
    let known = read_key(&file)?;
    if !known.is_empty() {
        return Ok(known);
    }
    if is_temporary(&folder) {
        return Err(Error::other(format!(
            "{} does not outlive this container or machine",
            folder.display()
        )));
    }
    fs::create_dir_all(&folder)?;
    let draft = folder.join(format!("{FILE}.{}", random_hex()));
    // Unlike `rename`, a link fails if another program has created the file.
    let created = write_key(&draft).and_then(|()| fs::hard_link(&draft, &file));
    let _ = fs::remove_file(&draft);
    match created {
        Err(failure) if failure.kind() != ErrorKind::AlreadyExists => Err(failure),
        _ => read_key(&file),
    }
}

/// An empty text if the file does not exist.
fn read_key(file: &Path) -> Result<String, Error> {
    let reason = match fs::read(file) {
        Err(failure) if failure.kind() == ErrorKind::NotFound => return Ok(String::new()),
        Err(failure) => failure.to_string(),
        Ok(data) => match decode_text(data).filter(|text| !text.contains('\0')) {
            Some(text) => return Ok(text.trim().into()),
            None => "save the file as UTF-8".into(),
        },
    };
    Err(Error::new(
        ErrorKind::InvalidData,
        format!("cannot read {}: {reason}", file.display()),
    ))
}

fn write_key(file: &Path) -> Result<(), Error> {
    let mut file = create_private(file)?;
    writeln!(
        file,
        "{}{}{}{}",
        random_hex(),
        random_hex(),
        random_hex(),
        random_hex()
    )?;
    file.sync_all()
}

/// Create a file that only its owner can read.
fn create_private(file: &Path) -> Result<File, Error> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options.write(true).create_new(true).open(file)
}

/// Whether a folder, which may not exist yet, ends with the container or the machine. Only Linux says so.
fn is_temporary(folder: &Path) -> bool {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let kinds = mounts.lines().filter_map(|mount| {
        let (place, source) = mount.split_once(" - ")?;
        Some((
            PathBuf::from(place.split(' ').nth(4)?.replace("\\040", " ")),
            source.split(' ').next()?,
        ))
    });
    let kinds: HashMap<PathBuf, &str> = kinds.collect(); // a later mount hides an earlier one
    let folder = std::path::absolute(folder).unwrap_or_default();
    // A folder that does not exist is no mount.
    let existing = folder
        .ancestors()
        .find_map(|folder| folder.canonicalize().ok())
        .unwrap_or_default();
    existing
        .ancestors()
        .find_map(|folder| kinds.get(folder))
        .is_some_and(|kind| TEMPORARY.contains(kind))
}
