//! The idempotency keys of ACKs with a fencing token.
//!
//! An ACK ends its lease. So the token alone cannot tell the broker whether a repeated ACK has ended the lease itself, or another
//! worker has got the messages. With the id of the first attempt, the reply is a success in the first case, and `DELIVERY_LOST`
//! in the second one. An ACK keeps its id until it has a final reply, also if the program repeats the call after a timeout.

use std::collections::HashMap;
use std::sync::Mutex;

use crate::wire::IdSource;

const UNANSWERED_MAX: usize = 4096; // bounds the memory for calls that the program does not repeat

/// The ids of the ACKs of one client that have no final reply, by the body of the request.
#[derive(Default)]
pub(crate) struct AckIds(Mutex<HashMap<Vec<u8>, String>>);

impl AckIds {
    pub fn id_of(&self, body: &[u8], ids: &IdSource) -> String {
        let mut unanswered = self.0.lock().unwrap();
        let id = unanswered
            .entry(body.to_vec())
            .or_insert_with(|| ids.next())
            .clone();
        if unanswered.len() > UNANSWERED_MAX {
            let oldest = unanswered.values().min().cloned(); // ids ascend
            unanswered.retain(|_, other| Some(&*other) != oldest.as_ref());
        }
        id
    }

    pub fn on_answered(&self, body: &[u8]) {
        self.0.lock().unwrap().remove(body);
    }
}
