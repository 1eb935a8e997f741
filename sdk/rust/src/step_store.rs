//! Reads and stores the rows of a task: large values are objects, and those of a sealed task are sealed for this agent.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};

use crate::errors::Error;
use crate::history::Row;
use crate::options::Headers;
use crate::reference::{OBJECT, damaged};
use crate::sealing::{Head, TaskSeal, new_id};
use crate::task_link::{Link, Update};
use crate::values::Decoded;
use crate::wire::{integer, unix_ms};

const INLINE_BYTES_MAX: usize = 128 * 1024; // each later run loads all rows, and a larger value only if it needs it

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
    link: Arc<Link>,
    clock: Mutex<Option<(Instant, i64)>>, // when the latest reply has arrived, and its time
}

impl StepStore {
    pub fn new(link: &Arc<Link>, name: &str) -> Self {
        Self { name: name.into(), round: 0, retried_at: 0, link: link.clone(), clock: Mutex::default() }
    }

    /// The time of the broker.
    pub fn now_ms(&self) -> i64 {
        match *self.clock.lock().unwrap() {
            Some((arrived, time_ms)) => time_ms + arrived.elapsed().as_millis() as i64,
            None => unix_ms(SystemTime::now()),
        }
    }

    /// A reply contains the time of the broker.
    pub fn on_reply(&self, reply: &Value) {
        *self.clock.lock().unwrap() = Some((Instant::now(), integer(&reply["now_ms"])));
    }

    /// All rows, in their order.
    pub async fn load(&mut self) -> Result<Vec<Row>, Error> {
        let (mut rows, mut after) = (Vec::new(), 0);
        loop {
            let fields = json!({"after": after, "values": true});
            let mut reply = self.link.read("TASK.STEPS", &self.name, fields, Duration::ZERO).await?;
            let page: Option<Vec<Row>> =
                serde_json::from_value(reply["steps"].take()).map_err(|_| damaged("a step has an unknown form"))?;
            rows.extend(page.into_iter().flatten());
            after = integer(&reply["next"]);
            if after == 0 {
                (self.round, self.retried_at) = (integer(&reply["round"]), integer(&reply["retried_at"]));
                self.on_reply(&reply);
                return Ok(rows);
            }
        }
    }

    /// The value of a row. The error is NOT_SEALED if this agent has not sealed it for this row.
    pub async fn value(&self, row: &Row) -> Result<Value, Error> {
        let link = &self.link;
        let value = if row.is_object { Box::pin(link.download_json(&row.value)).await? } else { row.value.clone() };
        let Some(head) = link.head().filter(|_| !row.is_own) else { return Ok(value) };
        let agent = link.sealer().own_key()?.name.clone();
        let seal = TaskSeal { address: head.to.clone(), id: link.first().sealed_id.clone(), agent };
        let (content, sealed) = link.sealer().open_value(&value, "step", &seal)?;
        if sealed.caller != link.caller() || content["row"] != signed_fields(row) {
            return Err(Error::not_sealed("the value belongs to another step"));
        }
        Ok(content)
    }

    /// Store a row, and set its `number` and `due_ms`.
    pub async fn add(&self, row: &mut Row, extras: Extras) -> Result<(), Error> {
        let (mut item, mut objects) = (self.item(row)?, Headers::new());
        let times =
            [("duration_ms", json!(extras.duration_ms)), ("delay_ms", json!(extras.delay_ms)), ("at_ms", json!(extras.at_ms))];
        for (name, time) in times.into_iter().filter(|(_, time)| !time.is_null()) {
            item[name] = time;
        }
        let json = item["value"].to_string();
        if json.len() > INLINE_BYTES_MAX.min(self.link.client().core.connection.payload_max() / 2) {
            let reference = Box::pin(self.link.upload_json(json)).await?;
            item["value"] = reference.to_value();
            objects.insert(OBJECT.into(), reference.header());
        }
        let reply = self.link.send(Update::Stored { fields: json!({"steps": [item], "sends": extras.sends}), objects }).await?;
        if reply.get("last_step").is_none() {
            return Err(Error::task_failed("the broker cannot store steps: upgrade it, and then retry the task"));
        }
        self.on_reply(&reply);
        row.number = integer(&reply["last_step"]);
        row.due_ms = extras.delay_ms.map(|delay_ms| integer(&reply["now_ms"]) + delay_ms).or(extras.at_ms).unwrap_or_default();
        Ok(())
    }

    /// A row as an element of `steps`.
    pub fn item(&self, row: &Row) -> Result<Value, Error> {
        let (link, mut value) = (&self.link, row.value.clone());
        if let Some(head) = link.head() {
            value["row"] = signed_fields(row);
            let mut head = Head::new("step", &head.to, &new_id(), &link.first().sealed_id);
            head.caller = link.caller().into();
            value = link.sealer().seal_value(&link.sealer().own_key()?.name, &head, &value)?;
        }
        Ok(without_empty(json!({
            "kind": row.kind, "name": row.name, "key": row.key, "place": row.place, "ref": row.reference, "error": row.error,
            "value": value,
        })))
    }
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
    let bytes = value["result"].as_str().filter(|_| value["bytes"] == true).and_then(|text| BASE64.decode(text).ok());
    bytes.map_or_else(|| Decoded::Json(value.get_mut("result").map(Value::take).unwrap_or_default()), Decoded::Bytes)
}
