//! `MQ9_EDITION` switches off the rules of later releases. The table of all rules is
//! `mq9/common/config/editions.py`. Here, each rule is the minor version of the first edition that has it.

use crate::environment::variable;
use crate::errors::Error;

pub(crate) const NAMED_RETRIES: u8 = 9;
pub(crate) const KEY_WAITS: u8 = 9;

/// The minor version of this process's edition, or an error if the edition is unknown.
pub(crate) fn current() -> Result<u8, Error> {
    let given = variable("MQ9_EDITION").unwrap_or_default();
    match given.trim() {
        "0.7" | "0.7.0" => Ok(7),
        "0.8" | "0.8.0" => Ok(8),
        "0.9" | "0.9.0" | "" => Ok(9), // The default never changes.
        _ => Err(Error::invalid_request(format_args!(
            "MQ9_EDITION must be 0.7, 0.8 or 0.9, not {given:?}"
        ))),
    }
}

/// Whether a rule applies to this process. `connect` reports an unknown edition.
pub(crate) fn has(rule: u8) -> bool {
    !current().is_ok_and(|edition| edition < rule)
}
