//! Reads the live output and the questions of a task. live_output.rs sends the output.

use std::collections::VecDeque;

use serde_json::{Value, json};

use crate::errors::Error;
use crate::live_output::Part;
use crate::options::ReadStream;
use crate::stream::{Cursor, Items};
use crate::subtasks::Child;
use crate::task::{TASK_WAIT, Task, follow};
use crate::waits::Work;
use crate::wire::{integer, list, milliseconds, optional_text, text};

impl Task {
    /// Read the live output of the function from its beginning, and at last the result. If there is none, the loop ends with the
    /// error `TaskFailed`.
    pub fn stream(&self) -> Items<Part> {
        self.stream_with().start()
    }

    /// Streams the live output with options:
    /// `task.stream_with().questions(true).after(last_event_id).start()`.
    pub fn stream_with(&self) -> ReadStream<Items<Part>> {
        let parts = Parts::new(self);
        ReadStream::new(move |options| {
            let after = options.after.filter(|cursor| !cursor.is_empty());
            let extra = if options.questions == Some(true) {
                "questions"
            } else {
                "cursors"
            };
            Items::of(Parts {
                after,
                extra,
                ..parts
            })
        })
    }

    /// The loop ends with the task, in any state.
    pub(crate) fn stream_without_result(&self) -> Items<Part> {
        Items::of(Parts {
            needs_result: false,
            ..Parts::new(self)
        })
    }

    /// Decodes a part of the live output. For a sealed task, this accepts only values that its
    /// agent has sealed: the broker could invent all others.
    fn part_from(&self, item: &Value) -> Result<Option<Part>, Error> {
        let mut question = None;
        let (kind, value) = match (&self.seal, item["kind"].as_str().unwrap_or_default()) {
            (_, "question") => match self.question_from(&item["value"])? {
                Some(open) => ("question", question.insert(open).value.0.clone()),
                None => return Ok(None),
            },
            (None, kind) => (kind, item["value"].clone()),
            (Some(_), "summary") => ("summary", "".into()),
            (Some(_), "restart") => ("restart", Value::Null),
            (Some(seal), _) => (
                "part",
                self.client
                    .core
                    .sealer
                    .open_value(&item["value"], "part", seal)?
                    .0,
            ),
        };
        if let Some(question) = &question {
            self.on_question(&question.id);
        }
        let (omitted, cursor) = (integer(&item["omitted"]), text(&item["cursor"]));
        Ok(Some(Part {
            kind: kind.into(),
            value: self.value(value, false),
            omitted,
            cursor,
            question,
        }))
    }
}

/// A position in the live output of a task.
struct Parts {
    task: Task,
    address: String,
    after: Option<String>,
    extra: &'static str, // the field that requests cursors, or also questions
    page: VecDeque<Value>,
    has_ended: bool,    // the page has the last parts
    needs_result: bool, // the program has not got it yet
    work: Option<Work>, // of the parent that reads
}

impl Cursor for Parts {
    type Item = Part;

    async fn next(&mut self) -> Result<Option<Part>, Error> {
        while !self.page.is_empty() || !self.has_ended {
            let Some(item) = self.page.pop_front() else {
                self.read().await?;
                continue;
            };
            if let Some(part) = self.task.part_from(&item)? {
                return Ok(Some(part));
            }
        }
        self.work = None;
        if !self.needs_result {
            return Ok(None);
        }
        let status = self.task.wait_for_result(None).await?;
        let (is_file, has_files) = (status.file().is_some(), status.has_files); // as JSON, a file would be 32 times larger
        let value = if is_file {
            Value::Null
        } else {
            self.task
                .load_result(&self.task.client, status)
                .await?
                .into_json()
        };
        let (value, cursor) = (
            self.task.value(value, has_files),
            self.after.clone().unwrap_or_default(),
        );
        self.needs_result = false;
        Ok(Some(Part {
            kind: "result".into(),
            value,
            omitted: 0,
            cursor,
            question: None,
        }))
    }
}

impl Parts {
    fn new(task: &Task) -> Self {
        Self {
            task: task.clone(),
            address: task.address(),
            after: None,
            extra: "cursors",
            page: VecDeque::new(),
            has_ended: task.child.as_ref().is_some_and(|child| !child.has_output()),
            needs_result: true,
            work: None,
        }
    }

    async fn read(&mut self) -> Result<(), Error> {
        self.work = self.task.child.as_deref().map(Child::work);
        let fields =
            json!({"after": self.after, "max_wait_ms": milliseconds(TASK_WAIT), self.extra: true});
        let get = || {
            self.task.client.read(
                "TASK.STREAM",
                &self.address,
                self.task.parts().1,
                TASK_WAIT,
                &fields,
            )
        };
        let reply = follow(get, None).await?;
        (self.page, self.after) = (
            list(&reply["parts"]).to_vec().into(),
            optional_text(&reply["next"]),
        );
        match optional_text(&reply["moved_to"]) {
            Some(moved_to) => {
                self.task.on_moved(&moved_to);
                self.address = moved_to;
            }
            None => self.has_ended = reply["ended"] == true,
        }
        Ok(())
    }
}
