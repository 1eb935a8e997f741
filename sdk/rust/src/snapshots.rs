//! The snapshot of a task as the broker stores it: that of the function, or a *record* that contains it.
//!
//! ```text
//! {"$mq9": {"snapshot": ...,
//!           "message": ...,                      the first message, if the next run gets an answer in its place
//!           "questions": [[question, answer]],   the last one has no answer while the task asks; a remark can follow
//!           "marks": [{...}],                    for each question: name, key, place, ref,
//!                                                until_ms, call, saved, unread, unfit, answered
//!           "steps": 7}}                         the snapshot replaces the rows up to this number
//! ```
//!
//! A durable run moves the answers into rows. Clients of earlier releases know only the first three fields.

use std::time::Duration;

use serde_json::{Value, json};

use crate::answers::{ANSWERED_HEADER, RECORD_KEY};
use crate::context::take_context;
use crate::errors::Error;
use crate::message::Message;
use crate::replay::journal::{Began, Record};
use crate::rows::{ANSWER, Row};
use crate::sealing::{TaskSeal, is_sealed_value};
use crate::step_store::{result_value, without_empty};
use crate::task_link::{Link, Update};
use crate::values::Decoded;
use crate::wire::{WireMessage, header, integer, list, message_item, text};

const RECORD: &str = "$mq9"; // the key that distinguishes a record from the snapshot of a function
const BASE64: &str = "base64"; // marks an answer that is bytes
const DEFAULT: &str = "default"; // marks an answer that the broker has given at the deadline
pub(crate) const CONTINUED: &str = "mq9-continued"; // the header of the first message, if the task has waited

/// A question of the task.
#[derive(Clone, Default)]
pub(crate) struct Asked {
    pub question: Value,
    /// The row of the question. It has a value if there is an answer.
    pub row: Row,
    /// The id of its call in the journal, or 0.
    pub call: i64,
    /// A run has used the answer before it saved the snapshot.
    pub is_saved: bool,
    /// Whether this run has used the answer.
    pub is_used: bool,
    /// The previous run has asked it too.
    pub is_open: bool,
    /// The deadline, or 0.
    pub until_ms: i64,
    /// `ask` of the TASK.UPDATE, if this run asks it.
    pub rules: Value,
    /// No run has judged its answer.
    pub is_unread: bool,
    /// A run has rejected its answer.
    pub is_unfit: bool,
    /// The record has the same question directly after it.
    pub is_repeated: bool,
    /// The id of the envelopes with which a sealed task asks it.
    pub sealed_id: Option<String>,
}

impl Asked {
    /// The `question_key`: the broker keeps the question open while later runs repeat it.
    pub fn key(&self, round: i64) -> String {
        match &self.sealed_id {
            Some(id) => format!("{round}.{}.{id}", self.call),
            None => format!("{round}.{}", self.call),
        }
    }
}

/// What the broker has stored for a task.
#[derive(Default)]
pub(crate) struct Snapshot {
    pub value: Value,
    pub floor: i64,
    /// The answers in the snapshot. Their rows have no number.
    pub answers: Vec<Asked>,
    /// Another wait has ended before the answer has come.
    pub interrupted: Option<Asked>,
    pub is_record: bool,
    /// The delivered message is an answer, so the record must keep the first one.
    pub has_message: bool,
    pub has_rows: bool,
    /// An earlier release has begun the task, so nested steps have the key of the outer one.
    pub has_shared_keys: bool,
}

/// Why a run writes the snapshot.
pub(crate) enum Occasion<'a> {
    Save { floor: i64 },
    Question(&'a Asked),
    Wait,
}

impl Snapshot {
    /// The next snapshot for the broker.
    pub fn next(&self, value: &Value, first: Option<&Message>, occasion: Occasion) -> Value {
        // An answer is not needed if the function has skipped its question.
        let mut kept = Vec::from_iter(
            self.answers
                .iter()
                .filter(|asked| asked.is_used || !asked.is_saved),
        );
        let (floor, is_saving) = match occasion {
            Occasion::Save { floor } => (floor, true),
            Occasion::Question(asked) => {
                kept.push(asked);
                (self.floor, false)
            }
            Occasion::Wait => (self.floor, false),
        };
        if kept.is_empty() && floor == 0 && first.is_none() {
            return value.clone();
        }
        let marks_of = |(position, asked): (i64, &&Asked)| {
            let row = &asked.row;
            let named = Some(row).filter(|row| row.place != 0);
            without_empty(json!({
                "name": named.map(|row| &row.name), "key": named.map(|row| &row.key), "place": row.place,
                "ref": (row.reference != position).then_some(row.reference), "until_ms": asked.until_ms, "call": asked.call,
                "saved": asked.is_saved || (is_saving && asked.is_used),
                "unread": asked.is_unread && !row.value.is_null(), "unfit": asked.is_unfit,
                "answered": row.value[RECORD_KEY],
            }))
        };
        let marks = Vec::from_iter((1..).zip(&kept).map(marks_of));
        let has_marks = marks.iter().any(|each| *each != json!({}));
        let mut record = without_empty(
            json!({"message": first.map(message_item), "marks": has_marks.then_some(marks), "steps": floor}),
        );
        record["questions"] = kept.into_iter().map(entry).collect();
        record["snapshot"] = value.clone();
        json!({RECORD: record})
    }

    /// The broker has this row.
    pub fn on_stored(&mut self, row: &Row) {
        self.answers
            .retain(|asked| row.kind != ANSWER || asked.row.reference != row.reference);
    }

    /// The broker has the result of `next` for this floor.
    pub fn on_saved(&mut self, value: Value, floor: i64) {
        (self.value, self.floor) = (value, floor);
        self.answers
            .iter_mut()
            .for_each(|asked| asked.is_saved |= asked.is_used);
    }

    /// The answers that no journal knows, as records.
    pub fn new_answers(&self) -> Vec<Record> {
        let record = |asked: &Asked| Record {
            began: Began::of(ANSWER, &asked.row),
            is_saved: asked.is_saved,
            ..Record::default()
        };
        self.answers
            .iter()
            .filter(|asked| asked.call == 0)
            .map(record)
            .collect()
    }
}

/// Returns the question's element of `questions`.
fn entry(Asked { question, row, .. }: &Asked) -> Value {
    match &row.value {
        Value::Null => json!([question]),
        value if value["bytes"] == true => json!([question, value["result"], BASE64]),
        value if value["default"] == true => json!([question, value["result"], DEFAULT]),
        value => json!([question, value["result"]]),
    }
}

/// The name of the question that a record asks, if it has one.
pub(crate) fn name_of_question(stored: &Value) -> Option<&str> {
    list(&stored[RECORD]["marks"]).last()?["name"].as_str()
}

/// The id of the call that asks the last question of a stored snapshot; 0 without a journal.
pub(crate) fn call_of_question(stored: &Value) -> i64 {
    list(&stored[RECORD]["marks"])
        .last()
        .map_or(0, |marks| integer(&marks["call"]))
}

/// Get the snapshot, and tell the link its first message. The error is NOT_SEALED if they do not belong together.
pub(crate) async fn load_snapshot(link: &Link) -> Result<Snapshot, Error> {
    let (current, mut reply) = (&link.current, Value::Null);
    if link.is_for_check {
        reply = link
            .read(
                "TASK.STEPS",
                &link.task,
                json!({"snapshot": true}),
                Duration::ZERO,
            )
            .await?;
    } else if !link.task.is_empty() && current.attempt != 1 {
        reply = link
            .send(Update::task(
                "TASK.GET",
                json!({"limit": 0, "objects": true}),
            ))
            .await?;
    }
    let mut stored = reply["snapshot"].take();
    if reply["snapshot_object"] == true {
        stored = link.download_json(&stored).await?;
    }
    let (is_continued, has_rows) = (
        link.is_for_check || header(&current.headers, CONTINUED).is_some(),
        integer(&reply["steps"]) > 0,
    );
    let has_shared_keys = reply["shared_keys"] == true;
    let Opened {
        stored,
        first_id,
        id,
    } = open(link, stored, is_continued)?;
    if is_continued {
        let mut first = current.clone();
        first
            .headers
            .retain(|name, _| !name.eq_ignore_ascii_case(CONTINUED));
        link.set_first(first);
    }
    let record = &stored[RECORD];
    if !record.is_object() {
        return Ok(Snapshot {
            value: stored,
            has_rows,
            has_shared_keys,
            ..Snapshot::default()
        });
    }
    let has_message = record.get("message").is_some() && !is_continued;
    if has_message {
        link.set_first(first_message(link, &record["message"], &first_id)?);
    }
    let (mut questions, mut interrupted) = (questions_in(record, &first_id), None);
    if let Some(mut last) = questions.pop_if(|last| last.row.value.is_null()) {
        if is_continued {
            interrupted = Some(Asked {
                sealed_id: id,
                ..last
            });
        } else {
            last.row.value = result_value(Decoded::new(&current.payload, &current.headers));
            if link.head().is_none() && header(&current.headers, "mq9-default").is_some() {
                last.row.value["default"] = true.into();
            }
            let record = header(&current.headers, ANSWERED_HEADER);
            if let Some(record) = record.and_then(|record| serde_json::from_str(record).ok()) {
                last.row.value[RECORD_KEY] = record;
            }
            questions.push(Asked {
                until_ms: 0,
                is_unread: true,
                ..last
            });
        }
    }
    let (value, floor) = (record["snapshot"].clone(), integer(&record["steps"]));
    Ok(Snapshot {
        value,
        floor,
        answers: questions,
        interrupted,
        is_record: true,
        has_message,
        has_rows,
        has_shared_keys,
    })
}

fn questions_in(record: &Value, secret: &str) -> Vec<Asked> {
    let asked = |(index, entry): (usize, &Value)| {
        let marks = &record["marks"][index];
        let mut row = match marks["name"].as_str() {
            Some(name) => Row {
                key: text(&marks["key"]),
                place: integer(&marks["place"]),
                ..Row::new(ANSWER, name)
            },
            None => Row::of_question(secret, &entry[0]),
        };
        row.reference = marks["ref"].as_i64().unwrap_or(index as i64 + 1);
        if let Some(answer) = entry.get(1) {
            row.value = without_empty(
                json!({"bytes": entry[2] == BASE64, "default": entry[2] == DEFAULT, RECORD_KEY: marks["answered"]}),
            );
            row.value["result"] = answer.clone();
        }
        let (until_ms, call) = (integer(&marks["until_ms"]), integer(&marks["call"]));
        let is_saved = marks["saved"] == true;
        Asked {
            question: entry[0].clone(),
            row,
            until_ms,
            call,
            is_saved,
            // A durable run moves each answer that it has accepted into a row.
            is_unread: marks["unread"] == true || (call != 0 && !is_saved),
            is_unfit: marks["unfit"] == true,
            is_repeated: record["questions"][index + 1].get(0) == Some(&entry[0]),
            ..Asked::default()
        }
    };
    list(&record["questions"])
        .iter()
        .enumerate()
        .map(asked)
        .collect()
}

fn first_message(link: &Link, item: &Value, first_id: &str) -> Result<Message, Error> {
    let mut message = WireMessage::from(item)?.message()?;
    take_context(&mut message);
    message.read_with(link.client());
    (message.sender, message.sealed_id) = (link.caller().into(), first_id.into());
    Ok(message)
}

/// A snapshot without its envelope.
struct Opened {
    stored: Value,
    /// The id of the first message, or "" if the task is not sealed.
    first_id: String,
    /// The id of the envelope.
    id: Option<String>,
}

/// The first message needs its own snapshot or none. An answer needs that of its question.
fn open(link: &Link, stored: Value, is_continued: bool) -> Result<Opened, Error> {
    let Some(head) = link.head() else {
        if is_sealed_value(&stored) {
            return Err(Error::not_sealed("a message of a sealed task is plain"));
        }
        return Ok(Opened {
            stored,
            first_id: String::new(),
            id: None,
        });
    };
    let is_answer = head.kind == "answer";
    if stored.is_null() && !is_answer {
        return Ok(Opened {
            stored,
            first_id: head.id.clone(),
            id: None,
        });
    }
    let id = if is_answer {
        String::new()
    } else {
        head.id.clone()
    };
    let seal = TaskSeal {
        address: head.to.clone(),
        id,
        agent: link.sealer().own_key()?.name.clone(),
    };
    let (snapshot, saved) = link.sealer().open_value(&stored, "snapshot", &seal)?;
    let record = &snapshot[RECORD];
    let expects_answer = record.get("message").is_some() && !is_continued;
    let is_waiting = expects_answer
        && list(&record["questions"])
            .iter()
            .any(|entry| entry.get(1).is_none());
    let root_caller = saved.root.split_once(' ').map(|(_, name)| name);
    let is_from_root = is_answer && root_caller == Some(link.caller());
    if (saved.caller != link.caller() && !is_from_root)
        || expects_answer != is_answer
        || (is_waiting && head.re != saved.id)
    {
        return Err(Error::not_sealed(
            "the message and the snapshot do not belong together",
        ));
    }
    if is_answer {
        link.answered.get_or_init(|| saved.clone());
    }
    Ok(Opened {
        stored: snapshot,
        first_id: saved.re,
        id: Some(saved.id),
    })
}
