//! Reads and stores the rows of a task: large values are objects, and those of a sealed task are sealed for this agent.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::errors::Error;
use crate::long_numbers;
use crate::options::Headers;
use crate::reference::{OBJECT, corrupted};
use crate::row_writer::Queued;
use crate::rows::{REPAIR, Row};
use crate::sealing::{Head, TaskSeal, new_id};
use crate::task_link::{Link, Update};
use crate::unordered_journal::{discard_incomplete_order, is_marker, restore_markers};
use crate::values::Decoded;
use crate::wire::{integer, unix_ms};

const ROWS_MAX: usize = 100; // in one request
pub(crate) const INLINE_BYTES_MAX: usize = 128 * 1024; // each later run loads all rows, and a larger value only if it needs it

/// What the broker stores with a row, beside its own fields.
#[derive(Default)]
pub(crate) struct Extras {
    pub duration_ms: Option<u64>,
    pub delay_ms: Option<i64>,
    pub at_ms: Option<i64>,
    /// These messages leave in the same commit.
    pub sends: Option<Vec<Value>>,
}

/// The rows of the task `name`, which is in the mailbox of `link`.
pub(crate) struct StepStore {
    pub name: String,
    /// How often a retry has dropped rows.
    pub round: i64,
    /// The number of the last row before the latest retry.
    pub retried_at: i64,
    /// The number of the last row before the latest corrected input.
    pub corrected_at: i64,
    /// The rows can have an answer for another input.
    pub has_corrected_input: bool,
    link: Arc<Link>,
    has_journal: AtomicBool,
    clock: Mutex<Option<(Instant, i64)>>, // when the latest reply has arrived, and its time
}

impl StepStore {
    pub fn new(link: &Arc<Link>, name: &str) -> Self {
        Self {
            name: name.into(),
            round: 0,
            retried_at: 0,
            corrected_at: 0,
            has_corrected_input: false,
            link: link.clone(),
            has_journal: AtomicBool::new(false),
            clock: Mutex::default(),
        }
    }

    /// The time of the broker.
    pub fn now_ms(&self) -> i64 {
        match *self.clock.lock().unwrap() {
            Some((arrived, time_ms)) => time_ms + arrived.elapsed().as_millis() as i64,
            None => unix_ms(SystemTime::now()),
        }
    }

    /// Whether a reply has told the time of the broker.
    pub fn has_clock(&self) -> bool {
        self.clock.lock().unwrap().is_some()
    }

    /// A reply contains the time of the broker.
    pub fn on_reply(&self, reply: &Value) {
        *self.clock.lock().unwrap() = Some((Instant::now(), integer(&reply["now_ms"])));
    }

    /// All rows, in their order.
    pub async fn load(&mut self) -> Result<Vec<Arc<Row>>, Error> {
        let (mut rows, mut after) = (Vec::new(), 0);
        let is_sealed = self.link.head().is_some();
        loop {
            let fields =
                json!({"after": after, "values": true, "repairs": is_sealed.then_some(true)});
            let mut reply = self
                .link
                .read("TASK.STEPS", &self.name, fields, Duration::ZERO)
                .await?;
            let page: Option<Vec<Row>> = serde_json::from_value(reply["steps"].take())
                .map_err(|_| corrupted("a step has an unknown form"))?;
            for row in page.unwrap_or_default() {
                if is_sealed && row.kind == REPAIR {
                    rows.extend(repair_of_sealed_task(row));
                } else {
                    rows.push(self.checked(row).await?);
                }
            }
            after = integer(&reply["next"]);
            if after == 0 {
                (self.round, self.retried_at) =
                    (integer(&reply["round"]), integer(&reply["retried_at"]));
                self.has_corrected_input = reply["corrected"] == true;
                self.corrected_at = integer(&reply["corrected_at"]);
                self.on_reply(&reply);
                self.has_journal.store(true, Ordering::SeqCst);
                discard_incomplete_order(&mut rows);
                restore_markers(&mut rows);
                return Ok(rows.into_iter().map(Arc::new).collect());
            }
        }
    }

    /// The value of a row. The error is NOT_SEALED if this agent has not sealed it for this row.
    pub async fn value(&self, row: &Row) -> Result<Value, Error> {
        let link = &self.link;
        let value = if row.is_object {
            Box::pin(link.download_json(&row.value)).await?
        } else {
            row.value.clone()
        };
        let Some(head) = link.head().filter(|_| !row.is_own) else {
            return Ok(value);
        };
        let agent = link.sealer().own_key()?.name.clone();
        let seal = TaskSeal {
            address: head.to.clone(),
            id: link.first().sealed_id.clone(),
            agent,
        };
        let (content, sealed) = link.sealer().open_value(&value, "step", &seal)?;
        if sealed.caller != link.caller() || content["row"] != signed_fields(row) {
            return Err(Error::not_sealed("the value belongs to another step"));
        }
        Ok(content)
    }

    /// The broker must not decide which call of a sealed task gets an outcome.
    async fn checked(&self, row: Row) -> Result<Row, Error> {
        if self.link.head().is_none() || (row.order.is_empty() && !is_marker(&row)) {
            return Ok(row);
        }
        let value = self.value(&row).await?;
        let sealed_order = Vec::deserialize(&value["order"]).ok();
        if !row.order.is_empty() && sealed_order.as_ref() != Some(&row.order) {
            return Err(Error::not_sealed("the order of a step has changed"));
        }
        Ok(Row {
            value,
            is_own: true,
            is_object: false,
            ..row
        })
    }

    /// Whether this run has loaded or stored rows.
    pub fn has_journal(&self) -> bool {
        self.has_journal.load(Ordering::SeqCst)
    }

    /// Store as many of the rows as fit one request, and set their `number` and `due_ms`. Returns how many.
    pub async fn add(&self, rows: &mut [Queued]) -> Result<usize, Error> {
        let (items, objects) = self.items(rows).await?;
        let fields = json!({"steps": items, "sends": rows[0].extras.sends});
        let reply = self.link.send(Update::Stored { fields, objects }).await?;
        self.on_reply(&reply);
        self.has_journal.store(true, Ordering::SeqCst);
        for (back, Queued { row, extras, .. }) in (0..).zip(rows[..items.len()].iter_mut().rev()) {
            row.number = integer(&reply["last_step"]) - back;
            row.due_ms = extras
                .delay_ms
                .map(|delay_ms| integer(&reply["now_ms"]) + delay_ms)
                .or(extras.at_ms)
                .unwrap_or_default();
        }
        Ok(items.len())
    }

    /// The rows for one request. Only its first row can have messages, and a row with an object is alone.
    async fn items(&self, rows: &[Queued]) -> Result<(Vec<Value>, Headers), Error> {
        let (mut items, mut bytes_left) = (
            Vec::new(),
            INLINE_BYTES_MAX.min(self.link.client().core.connection.payload_max() / 2),
        );
        for Queued { row, extras, .. } in rows.iter().take(ROWS_MAX) {
            let mut item = self.item(row)?;
            let times = [
                ("duration_ms", json!(extras.duration_ms)),
                ("delay_ms", json!(extras.delay_ms)),
                ("at_ms", json!(extras.at_ms)),
            ];
            for (name, time) in times.into_iter().filter(|(_, time)| !time.is_null()) {
                item[name] = time;
            }
            let json = long_numbers::json_text(&item["value"]);
            if !items.is_empty() && (json.len() > bytes_left || extras.sends.is_some()) {
                break;
            }
            if json.len() > bytes_left {
                let reference = Box::pin(self.link.upload_json(json)).await?;
                item["value"] = reference.to_value();
                return Ok((vec![item], [(OBJECT.into(), reference.header())].into()));
            }
            bytes_left -= json.len();
            items.push(item);
        }
        Ok((items, Headers::new()))
    }

    /// A row as an element of `steps`.
    pub fn item(&self, row: &Row) -> Result<Value, Error> {
        let (link, mut value) = (&self.link, row.value.clone());
        let order = row.stored_order();
        if let Some(head) = link.head() {
            (value["row"], value["order"]) = (signed_fields(row), order.clone());
            let mut head = Head::new("step", &head.to, &new_id(), &link.first().sealed_id);
            head.caller = link.caller().into();
            value = link
                .sealer()
                .seal_value(&link.sealer().own_key()?.name, &head, &value)?;
        }
        Ok(without_empty(json!({
            "kind": row.kind, "name": row.name, "key": row.key, "place": row.place, "ref": row.reference, "error": row.error,
            "value": value, "order": order,
        })))
    }
}

/// Nobody has sealed such a row. So it may let a call run, but never give it another's outcome.
fn repair_of_sealed_task(row: Row) -> Option<Row> {
    (row.name == "run").then(|| Row {
        key: row.key,
        number: row.number,
        ..Row::new(REPAIR, &row.name)
    })
}

fn signed_fields(row: &Row) -> Value {
    json!([row.kind, row.name, row.key, row.place, row.reference])
}

/// An object without the fields that are null, false, 0, "" or an empty list.
pub(crate) fn without_empty(mut object: Value) -> Value {
    let empty = [Value::Null, json!(false), json!(0), json!(""), json!([])];
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !empty.contains(value));
    }
    object
}

/// The value of a row with this result.
pub(crate) fn result_value(result: Decoded) -> Value {
    match result {
        Decoded::Json(result) => Value::from_iter([("result", result)]),
        Decoded::Bytes(bytes) => json!({"result": BASE64.encode(bytes), "bytes": true}),
    }
}

/// The inverse.
pub(crate) fn result_in(mut value: Value) -> Decoded {
    let bytes = value["result"]
        .as_str()
        .filter(|_| value["bytes"] == true)
        .and_then(|text| BASE64.decode(text).ok());
    bytes.map_or_else(
        || Decoded::Json(value.get_mut("result").map(Value::take).unwrap_or_default()),
        Decoded::Bytes,
    )
}
