//! Answers the commands of a worker for one task and its clean-up, in memory. Its clock jumps to the end of each wait.

use std::collections::HashMap;
use std::future::pending;
use std::mem::take;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::Outcome;
use super::script::{Crashes, Script, Timed, address_key};
use crate::answers::ANSWERED_HEADER;
use crate::cleanup::CLEANUP_OF;
use crate::connection::InMemory;
use crate::long_numbers;
use crate::message::{Json, Payload};
use crate::options::Headers;
use crate::questions::Rules;
use crate::reference::OBJECT;
use crate::replay::journal::FORMAT;
use crate::retry::Event;
use crate::routing::CAPABILITY;
use crate::rows::{CALLS, CLEANUP, STEP};
use crate::snapshots::{CONTINUED, call_of_question, name_of_question};
use crate::task_steps::StoredStep;
use crate::times::duration_s;
use crate::values::{Decoded, JSON, TYPE};
use crate::wire::{integer, list, text, unix_ms};

pub(super) const ADDRESS: &str = "simulation";
const TASK_NAMES: [&str; 2] = ["task", "cleanup"];

/// What the stand-in does with a request.
enum Response {
    Reply(Value),
    /// The request waits in vain for its `max_wait_ms`.
    Late(Value),
    Silence,
    /// The run is over. The worker gets no reply, so the function does nothing more.
    End,
}

#[derive(Default)]
struct StoredTask {
    rows: Vec<Value>,
    snapshot: Value,
    attempt: i64,
    next_message: (Vec<u8>, Headers),
    has_ended: bool,
}

#[derive(Default)]
pub(super) struct StandIn {
    script: Script,
    input: (Vec<u8>, Headers),
    tasks: Vec<StoredTask>, // in the order of TASK_NAMES
    is_delivered: bool,
    children: Vec<((String, String), Value)>, // the address and the key of each, and the reply to its TASK.GET
    names: HashMap<String, String>,           // of agents, by their addresses
    objects: HashMap<(String, i64), Vec<u8>>,
    parts: Vec<(i64, Value)>,
    outcome: Outcome,
    problem: Option<String>,
    start_ms: i64,
    late_answers: HashMap<i64, (i64, Timed)>, // with their times, by the calls of open questions
    last_answers: HashMap<String, Value>,     // by the names of their questions
    pub crash_point: Option<String>,
}

impl StandIn {
    pub fn new(input: &Payload, script: Script) -> Self {
        let data = input
            .bytes()
            .unwrap_or_else(|failure| panic!("{failure}"))
            .to_vec();
        let headers =
            Headers::from_iter((!input.kind.is_empty()).then(|| (TYPE.into(), input.kind.into())));
        let task = StoredTask {
            next_message: (data.clone(), headers.clone()),
            ..StoredTask::default()
        };
        Self {
            script,
            input: (data, headers),
            tasks: vec![task],
            start_ms: unix_ms(SystemTime::now()),
            ..Self::default()
        }
    }

    /// The server for the next run. It sets the event at the end of this run.
    pub fn server(stand_in: &Arc<Mutex<Self>>, has_ended: &Arc<Event>) -> InMemory {
        stand_in.lock().unwrap().is_delivered = false;
        let (stand_in, has_ended) = (stand_in.clone(), has_ended.clone());
        Box::new(move |subject, headers, payload| {
            let (mut stand_in, fields) = (
                stand_in.lock().unwrap(),
                long_numbers::parse(payload).unwrap_or(Value::Null),
            );
            let (command, target) = split_subject(subject);
            let response = match command {
                "MSG.ACK" if has_ended.happened() => Response::Reply(json!({})), // the worker stops
                _ if has_ended.happened() => Response::Silence,
                "OBJECT.PUT" => stand_in.put_part(headers, payload),
                _ => stand_in.respond(command, target, headers, &fields),
            };
            if matches!(response, Response::End) {
                has_ended.set();
            }
            Box::pin(async move {
                let reply = match response {
                    Response::Reply(reply) => reply,
                    Response::Late(mut reply) => {
                        let wait_ms = integer(&fields["max_wait_ms"]);
                        sleep(Duration::from_millis(wait_ms.unsigned_abs())).await;
                        reply["now_ms"] = (integer(&reply["now_ms"]) + wait_ms).into();
                        reply
                    }
                    Response::Silence | Response::End => pending().await,
                };
                long_numbers::json_text(&reply).into()
            })
        })
    }

    /// `None` while a task needs another run. The error says why the script does not fit.
    pub fn outcome(&mut self) -> Option<Result<Outcome, String>> {
        if let Some(problem) = self.problem.take() {
            return Some(Err(problem));
        }
        if !self.task().has_ended {
            return None;
        }
        if let Some(name) = &self.script.cancel_at {
            return Some(Err(format!(
                "the task is {} without reaching {name:?}",
                self.outcome.state
            )));
        }
        let mut rows = self.tasks.iter().map(|task| StoredStep::all_in(&task.rows));
        let (steps, cleanup) = (
            rows.next().unwrap_or_default(),
            rows.next().unwrap_or_default(),
        );
        Some(Ok(Outcome {
            steps,
            cleanup,
            ..take(&mut self.outcome)
        }))
    }

    /// The one that runs.
    fn task(&mut self) -> &mut StoredTask {
        self.tasks
            .last_mut()
            .expect("there is always the first task")
    }

    fn now_ms(&self) -> i64 {
        unix_ms(SystemTime::now() + self.outcome.elapsed)
    }

    fn jump_to(&mut self, time_ms: i64) {
        self.outcome.elapsed +=
            Duration::from_millis((time_ms - self.now_ms()).try_into().unwrap_or_default());
    }

    fn on_problem(&mut self, problem: String) -> Response {
        self.problem = Some(problem);
        Response::End
    }

    // --- Commands ---------------------------------------------------------------------------------------------------

    fn respond(
        &mut self,
        command: &str,
        target: &str,
        headers: &Headers,
        fields: &Value,
    ) -> Response {
        let name = target.rsplit('.').next().unwrap_or_default();
        let child = name
            .parse()
            .ok()
            .and_then(|index: usize| self.children.get(index));
        Response::Reply(match (command, child) {
            ("TASK.GET", Some((_, reply))) => reply.clone(),
            ("TASK.STREAM", Some(_)) => json!({"ended": true}),
            ("TASK.GET", None) if fields.get("max_wait_ms").is_some() => return Response::Silence,
            ("TASK.GET", None) => {
                json!({"snapshot": self.task().snapshot, "steps": self.task().rows.len(), "answers": []})
            }
            ("TASK.STEPS", None) => {
                json!({"steps": self.tasks[usize::from(name != TASK_NAMES[0])].rows, "now_ms": self.now_ms(), "journal": FORMAT})
            }
            ("TASK.TREE", None) => json!({"tasks": []}),
            ("TASK.SIGNALS", None) => return self.signals(integer(&fields["after"])),
            ("TASK.UPDATE", None) => return self.update(fields, headers.contains_key(OBJECT)),
            ("TASK.SUBMIT", None) => {
                return self.submit(&text(&fields["key"]), &fields["sends"][0]);
            }
            ("TASK.EMIT", None) => {
                self.parts.extend(
                    (integer(&fields["number"])..).zip(list(&fields["parts"]).iter().cloned()),
                );
                self.parts
                    .retain(|(number, _)| *number >= integer(&fields["first"]));
                json!({})
            }
            ("MSG.FETCH", _) if self.is_delivered => return Response::Silence,
            ("MSG.FETCH", _) => self.deliver(),
            ("MSG.ACK", _) => return self.acknowledge(fields),
            ("AGENT.RESOLVE", _) => {
                let (name, address) = (text(&fields["name"]), address_key(&text(&fields["name"])));
                self.names.insert(address.clone(), name);
                json!({"mail_address": address})
            }
            ("OBJECT.GET", _) => {
                json!({"data": self.objects.get(&(text(&fields["id"]), integer(&fields["part"]))).map(|part| BASE64.encode(part))})
            }
            _ => return self.on_problem(format!("a simulation has no command {command}")),
        })
    }

    fn deliver(&mut self) -> Value {
        (self.is_delivered, self.outcome.runs) = (true, self.outcome.runs + 1);
        self.parts.clear();
        let (name, task) = (TASK_NAMES[self.tasks.len() - 1], self.task());
        task.attempt += 1;
        let (payload, mut headers) = task.next_message.clone();
        headers.insert("mq9-attempt".into(), task.attempt.to_string());
        headers.extend((name != TASK_NAMES[0]).then(|| (CLEANUP_OF.into(), TASK_NAMES[0].into())));
        let message = json!({"msg_id": 1, "payload": BASE64.encode(payload), "headers": headers, "task": name, "fence": "1", "deliveries": 1});
        json!({"messages": [message]})
    }

    fn acknowledge(&mut self, fields: &Value) -> Response {
        match fields["outcome"].as_str() {
            Some("working") => Response::Reply(json!({})),
            Some("release") => {
                self.outcome.elapsed += duration_s(&fields["delay"]);
                self.jump_to(duration_s(&fields["at"]).as_millis() as i64);
                Response::End
            }
            Some(_) => self.end("failed", &text(&fields["reason"])),
            None => self.end("completed", ""),
        }
    }

    fn put_part(&mut self, headers: &Headers, part: &[u8]) -> Response {
        self.objects.insert(
            (
                headers[OBJECT].clone(),
                integer(&headers["mq9-part"].as_str().into()),
            ),
            part.into(),
        );
        Response::Reply(json!({}))
    }

    /// The signals behind this number, also those that have not arrived yet.
    fn signals_after(&self, after: i64) -> impl Iterator<Item = Value> {
        let newer = (1..)
            .zip(&self.script.signals)
            .filter(move |(number, _)| *number > after);
        newer.map(
            |(
                number,
                (
                    name,
                    Timed {
                        delay_ms, value, ..
                    },
                ),
            )| {
                let time_ms = (*delay_ms > 0).then(|| self.start_ms.saturating_add(*delay_ms));
                json!({"number": number, "name": name, "value": value, "time_ms": time_ms})
            },
        )
    }

    fn signals(&self, after: i64) -> Response {
        let has_arrived = |signal: &Value| integer(&signal["time_ms"]) <= self.now_ms();
        let signals = Vec::from_iter(self.signals_after(after).take_while(has_arrived));
        let reply = json!({"signals": signals, "now_ms": self.now_ms()});
        if signals.is_empty() {
            Response::Late(reply)
        } else {
            Response::Reply(reply)
        }
    }

    fn submit(&mut self, key: &str, item: &Value) -> Response {
        let id = (recipient_of(item), key.to_owned());
        let known = self.children.iter().position(|(each, _)| *each == id);
        let index = known.unwrap_or(self.children.len());
        if known.is_none() {
            let (address, payload) = self.message_in(item);
            let reply = match self.script.subtasks.next(&address_key(&address)) {
                Some(Ok(result)) => json!({"state": "completed", "result": result}),
                Some(Err(reason)) => json!({"state": "failed", "reason": reason}),
                None => return self.on_problem(format!("it has no `subtask` for {address:?}")),
            };
            self.children.push((id, reply));
            self.outcome.subtasks.push((address, payload));
        }
        let (task, chosen) = (
            index.to_string(),
            (item["to"] == "").then_some("chosen.agent"),
        );
        Response::Reply(
            json!({"task": task, "node": task, "mail_address": chosen, "duplicate": known.is_some()}),
        )
    }

    /// The address and the value of an element of `sends`.
    fn message_in(&self, item: &Value) -> (String, Json) {
        let (address, payload) = (recipient_of(item), text(&item["payload"]));
        let data = if item["encoding"] == "base64" {
            BASE64.decode(payload).unwrap_or_default()
        } else {
            payload.into()
        };
        let value =
            Decoded::new(&data, &[(TYPE.into(), text(&item["headers"][TYPE]))].into()).into_json();
        (
            self.names.get(&address).cloned().unwrap_or(address),
            Json::plain(value),
        )
    }

    fn update(&mut self, fields: &Value, has_object: bool) -> Response {
        if fields["state"] == "completed" && self.crashes_once("the last line".into()) {
            return Response::End;
        }
        let (now_ms, rows) = (self.now_ms(), list(&fields["steps"]));
        let sent = Vec::from_iter(
            list(&fields["sends"])
                .iter()
                .map(|item| self.message_in(item)),
        );
        self.outcome.sent.extend(sent);
        let task = self.task();
        for mut row in rows.iter().cloned() {
            row["due_ms"] = row["delay_ms"]
                .as_i64()
                .map_or_else(|| integer(&row["at_ms"]), |delay_ms| now_ms + delay_ms)
                .into();
            (row["number"], row["time_ms"]) = ((task.rows.len() + 1).into(), now_ms.into());
            (row["attempt"], row["object"]) = (task.attempt.into(), has_object.into());
            task.rows.push(row);
        }
        if let Some(snapshot) = fields.get("snapshot") {
            task.snapshot = snapshot.clone();
        }
        if rows
            .iter()
            .any(|row| row["kind"] != CALLS && self.is_canceled_at(&text(&row["name"])))
        {
            return self.end("canceled", "");
        }
        match fields["state"].as_str() {
            Some("input-required") => self.ask(fields),
            Some(state) => {
                if self.tasks.len() == 1 {
                    self.outcome.result = Json::plain(fields["result"].clone());
                }
                self.end(state, &text(&fields["reason"]))
            }
            None if fields.get("pause").is_some() => {
                self.on_problem(format!("a replay pauses the task: {}", fields["pause"]))
            }
            None if fields.get("wait").is_some() => self.wait(&fields["wait"]),
            None if self.crashes_after(rows) => Response::End,
            None => Response::Reply(
                json!({"last_step": self.task().rows.len(), "now_ms": now_ms, "journal": FORMAT}),
            ),
        }
    }

    // --- The end of a run -------------------------------------------------------------------------------------------

    fn crashes_after(&mut self, rows: &[Value]) -> bool {
        rows.iter().filter(|row| row["kind"] == STEP).any(|row| {
            matches!(self.script.crashes, Crashes::AfterEachStep)
                || self.crashes_once(format!("step '{}'", text(&row["name"])))
        })
    }

    fn crashes_once(&mut self, point: String) -> bool {
        let Crashes::Once { skipped } = &mut self.script.crashes else {
            return false;
        };
        if *skipped > 0 {
            *skipped -= 1;
            return false;
        }
        (self.script.crashes, self.crash_point) = (Crashes::Never, Some(point));
        true
    }

    fn is_canceled_at(&mut self, name: &str) -> bool {
        self.script
            .cancel_at
            .take_if(|at| at == name && self.tasks.len() == 1)
            .is_some()
    }

    fn ask(&mut self, fields: &Value) -> Response {
        let (question, rules) = (&fields["event"], &fields["ask"]);
        let wording = question
            .as_str()
            .map_or_else(|| question.to_string(), Into::into);
        let name = name_of_question(&fields["snapshot"]).unwrap_or(&wording);
        if let Some((due_ms, answer)) = self
            .late_answers
            .remove(&call_of_question(&fields["snapshot"]))
        {
            return self.answer_at(due_ms, answer, name, fields);
        }
        self.outcome.questions.push(Json::plain(question.clone()));
        if self.is_canceled_at(name) {
            return self.end("canceled", "");
        }
        match self
            .script
            .answers
            .next(name)
            .or_else(|| self.script.answers.next(&wording))
        {
            Some(Some(answer)) => {
                let previous = self.last_answers.insert(name.into(), answer.value.clone());
                if let Some(reason) = problem_of_answer(rules, &answer, previous) {
                    return self.on_problem(format!(
                        "the question {name:?} does not permit the answer {}: {reason}",
                        answer.value
                    ));
                }
                let due_ms = self.now_ms().saturating_add(answer.delay_ms);
                self.answer_at(due_ms, answer, name, fields)
            }
            Some(None) => self.wait_in_vain(name, rules, &fields["wait"]),
            None => self.on_problem(format!("it has no `answer` for {name:?}")),
        }
    }

    /// Gives the answer, unless the deadline of its question or another wait ends before it.
    fn answer_at(&mut self, due_ms: i64, answer: Timed, name: &str, fields: &Value) -> Response {
        let (now_ms, rules, wait) = (self.now_ms(), &fields["ask"], &fields["wait"]);
        let deadline_ms = rules["timeout_ms"]
            .as_i64()
            .map_or(i64::MAX, |timeout_ms| now_ms + timeout_ms);
        let is_earlier = |end_ms: i64| end_ms.max(now_ms) < due_ms.min(deadline_ms);
        if self.end_of(wait).is_some_and(is_earlier) {
            self.late_answers
                .insert(call_of_question(&fields["snapshot"]), (due_ms, answer));
            return self.wait(wait);
        }
        if deadline_ms < due_ms {
            return self.wait_in_vain(name, rules, wait);
        }
        self.jump_to(due_ms);
        let record = json!({"user": answer.user.name, "on_behalf_of": answer.user.on_behalf_of});
        self.continue_with_answer(&answer.value, record)
    }

    /// The question ends at its deadline, unless a wait beside it ends earlier.
    fn wait_in_vain(&mut self, name: &str, rules: &Value, wait: &Value) -> Response {
        let deadline_ms = rules["timeout_ms"]
            .as_i64()
            .map(|timeout_ms| self.now_ms() + timeout_ms);
        if self
            .end_of(wait)
            .is_some_and(|until_ms| deadline_ms.is_none_or(|deadline_ms| until_ms < deadline_ms))
        {
            return self.wait(wait);
        }
        let Some(deadline_ms) = deadline_ms else {
            return self.on_problem(format!("the question {name:?} has no timeout"));
        };
        self.jump_to(deadline_ms);
        match rules.get("default") {
            Some(default) => self.continue_with_answer(default, json!({"default": true})),
            None => self.end("failed", "nobody has answered the question in time"),
        }
    }

    fn continue_with_answer(&mut self, answer: &Value, mut record: Value) -> Response {
        record["time_ms"] = self.now_ms().into();
        let is_default = record["default"] == true;
        let mut headers = Headers::from([
            (TYPE.into(), JSON.into()),
            (ANSWERED_HEADER.into(), record.to_string()),
        ]);
        headers.extend(is_default.then(|| ("mq9-default".into(), "true".into())));
        self.task().next_message = (long_numbers::json_text(answer).into(), headers);
        Response::End
    }

    /// The time at which a child, a signal or a deadline continues the task. Children end at once.
    fn end_of(&self, wait: &Value) -> Option<i64> {
        if wait.get("children").is_some() {
            return Some(self.now_ms());
        }
        self.signals_after(integer(&wait["signals_after"]))
            .filter(|signal| list(&wait["signals"]).contains(&signal["name"]))
            .map(|signal| integer(&signal["time_ms"]))
            .chain(wait["until_ms"].as_i64())
            .min()
    }

    fn wait(&mut self, wait: &Value) -> Response {
        match self.end_of(wait) {
            Some(until_ms) => self.jump_to(until_ms),
            None => {
                return self.on_problem(format!(
                    "it has no further `signal` of the right type for {}",
                    wait["signals"]
                ));
            }
        }
        self.task().next_message = self.input.clone();
        self.task()
            .next_message
            .1
            .insert(CONTINUED.into(), "true".into());
        Response::End
    }

    fn end(&mut self, state: &str, reason: &str) -> Response {
        self.task().has_ended = true;
        if self.tasks.len() == 1 {
            (self.outcome.state, self.outcome.reason) = (state.into(), reason.into());
            self.outcome.output = self
                .parts
                .drain(..)
                .map(|(_, part)| Json::plain(part))
                .collect();
            if state != "completed" && self.task().rows.iter().any(|row| row["kind"] == CLEANUP) {
                self.tasks.push(StoredTask {
                    next_message: self.input.clone(),
                    ..StoredTask::default()
                });
            }
        }
        Response::End
    }
}

/// The two tokens of the command, and those behind it.
fn split_subject(subject: &str) -> (&str, &str) {
    let rest = subject.trim_start_matches("$mq9.AI.");
    rest.match_indices('.')
        .nth(1)
        .map_or((rest, ""), |(end, _)| (&rest[..end], &rest[end + 1..]))
}

/// The address of an element of `sends`, or the description of its capability.
fn recipient_of(item: &Value) -> String {
    text(if item["to"] == "" {
        &item["headers"][CAPABILITY]
    } else {
        &item["to"]
    })
}

/// Why the broker would refuse an answer, or the function would again.
fn problem_of_answer(rules: &Value, answer: &Timed, previous: Option<Value>) -> Option<String> {
    if !Rules(rules.clone()).permit(&Decoded::Json(answer.value.clone())) {
        return Some("it has another type, or is none of the choices".into());
    }
    let is_restricted = !answer.user.name.is_empty() && rules.get("approvers").is_some();
    let admits = |name: String| answer.user.is_named_by(&name);
    if is_restricted && !list(&rules["approvers"]).iter().map(text).any(admits) {
        return Some(format!("{} is none of the approvers", answer.user.name));
    }
    let is_repeated = previous.as_ref() == Some(&answer.value);
    rules.get("refusal").filter(|_| is_repeated).map(text)
}
