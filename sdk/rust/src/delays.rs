//! The commands for messages that are not due yet. docs/reference/scheduling.md has the rules.

use std::time::SystemTime;

use serde_json::json;

use crate::client::Client;
use crate::errors::Error;
use crate::options::{Move, MoveOptions, Reply};
use crate::times::{seconds, unix_s};
use crate::wire::{check_mailbox, time_ms};

impl Client {
    /// Delete a delayed message, which [`Receipt::delay_id`](crate::Receipt::delay_id) names. The error is `NotFound` if it is
    /// unknown, or due already.
    pub async fn delayed_cancel(&self, mail_address: &str, delay_id: &str) -> Result<(), Error> {
        check_mailbox(mail_address, "delayed_cancel")?;
        self.call("MSG.CANCEL", &[mail_address, checked(delay_id)?], json!({}))
            .await
            .map(drop)
    }

    /// Change when a delayed message is due: `client.delayed_move(address, &receipt.delay_id).delay(hour).await?`. Returns the
    /// new time. The error is `NotFound` if the message is unknown, or due already.
    pub fn delayed_move(&self, mail_address: &str, delay_id: &str) -> Move<Reply<SystemTime>> {
        let (client, address, delay_id) =
            (self.clone(), mail_address.to_owned(), delay_id.to_owned());
        Move::call(move |options| async move {
            check_mailbox(&address, "delayed_move")?;
            client
                .move_due("MSG.MOVE", &[&address, checked(&delay_id)?], options)
                .await
        })
    }

    /// Send a MSG.MOVE or a TASK.MOVE.
    pub(crate) async fn move_due(
        &self,
        command: &str,
        tokens: &[&str],
        options: MoveOptions,
    ) -> Result<SystemTime, Error> {
        if options.delay.is_some() == options.at.is_some() {
            return Err(Error::invalid_request(
                "set exactly one of `delay` and `at`",
            ));
        }
        let fields = json!({"delay": options.delay.map(seconds), "at": options.at.map(unix_s)});
        Ok(time_ms(
            &self.call(command, tokens, fields).await?["due_ms"],
        ))
    }
}

fn checked(delay_id: &str) -> Result<&str, Error> {
    if delay_id.is_empty() {
        return Err(Error::invalid_request(
            "this is no delay_id: only the receipt of a `send` with `delay` has one",
        ));
    }
    Ok(delay_id)
}
