//! A value arrives as it was sent, or an error names its field. Also the script of a simulation.

use std::collections::{HashMap, HashSet};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use std::{env, fmt};

use mq9::testing::{Simulation, User};
use mq9::{Error, RunningTask};
use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

const DAY: Duration = Duration::from_secs(86_400);

/// Refuses the name of a zone, as the types of chrono do.
#[derive(Default, Serialize)]
struct Time(String);

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_str(Self::default())
    }
}

impl Visitor<'_> for Time {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a time")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self, E> {
        if text.ends_with(']') {
            return Err(E::custom("trailing input"));
        }
        Ok(Self(text.into()))
    }
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Order {
    count: i32,
    ratio: f32,
    size: f64,
    paid: bool,
    note: String,
    time: Time,
    tags: Vec<String>,
    prices: HashMap<u32, Result<u8, String>>,
    extra: Value,
}

async fn read(field: &str, json: &str) -> Result<Value, Error> {
    async fn echo(task: RunningTask) -> Result<Vec<Order>, Error> {
        let orders = task.message.value();
        assert_eq!(orders.is_ok(), task.message.json::<Vec<Order>>().is_ok());
        orders
    }
    let input = format!("[{{\"{field}\": {json}, \"unused\": 98765432109876543.21}}]");
    let orders: Value = Simulation::new(echo, input.as_bytes())
        .run()
        .await
        .result()?;
    Ok(orders[0][field].clone())
}

#[tokio::test]
async fn misfit_names_its_field() {
    for (field, json) in [
        ("count", "4294967297"),
        ("paid", "\"yes\""),
        ("note", "123456789012345678901234567890"),
    ] {
        let failure = read(field, json).await.expect_err(json).to_string();
        assert!(failure.contains(&format!("$[0].{field}")), "{failure}");
    }
}

#[tokio::test]
async fn float_takes_the_nearest_value_unless_numbers_must_be_exact() {
    let must_be_exact = env::var_os("MQ9_EXACT_NUMBERS").is_some();
    for (field, json, nearest) in [
        ("ratio", "16777217", 16_777_216.0),
        ("ratio", "1e-60", 0.0),
        ("size", "1323460789004140545", 1.323_460_789_004_140_5e18),
        ("size", "98765432109876543.21", 9.876_543_210_987_654e16),
        ("size", "1e-400", 0.0),
        ("extra", "18446744073709551617", 2_f64.powi(64)),
        ("extra", "1000000000000000.01", 1e15),
    ] {
        let got = read(field, json).await;
        if must_be_exact {
            let failure = got.expect_err(json).to_string();
            assert!(failure.contains(&format!("$[0].{field}")), "{failure}");
        } else {
            assert_eq!(got.unwrap(), Value::from(nearest));
        }
    }
    let first_logit = |task: RunningTask| async move {
        let logits: Vec<f32> = task.message.value()?;
        Ok::<_, Error>(logits[0].to_string())
    };
    let masked = Simulation::new(first_logit, "[-1e308]".as_bytes());
    let got = masked.run().await.result::<String>().ok();
    assert_eq!(got.as_deref(), (!must_be_exact).then_some("-inf"));
    if !must_be_exact {
        // The other tests of this process must not see the variable.
        let again = Command::new(env::current_exe().unwrap())
            .arg("float_takes_the_nearest_value")
            .env("MQ9_EXACT_NUMBERS", "True")
            .output()
            .unwrap();
        let report = String::from_utf8_lossy(&again.stdout);
        assert!(report.contains("ok. 1 passed"), "{report}");
    }
}

/// Reads an object in one pass, and expects its tag first.
struct Tag;

impl<'de> Deserialize<'de> for Tag {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self)
    }
}

impl<'de> Visitor<'de> for Tag {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a tag and a time")
    }

    fn visit_map<A: de::MapAccess<'de>>(self, mut fields: A) -> Result<Self, A::Error> {
        fields.next_entry::<String, String>()?;
        fields.next_entry::<String, u64>()?;
        Ok(self)
    }
}

#[tokio::test]
async fn fields_keep_their_order_beside_a_long_number() {
    let parse = |task: RunningTask| async move { task.message.json::<Tag>().map(drop) };
    let event = r#"{"type": "click", "at": 1798993071}"#;
    let outcome = Simulation::new(parse, event.as_bytes()).run().await;
    outcome.result::<()>().unwrap();
}

#[tokio::test]
async fn values_of_other_languages_fit() {
    let zoned = "\"2027-01-04T09:30:00+01:00[Europe/Berlin]\"";
    let quoted = r#""\" 98765432109876543.21""#;
    for (field, json, expected) in [
        ("size", "100000000000000000000", "1e20"),
        ("size", "375427292089747008", "3.75427292089747e17"),
        ("size", "36893488147419103232", "3.6893488147419103e19"),
        ("size", "0.50000000000000000001", "0.5"),
        ("extra", "0.33333333333333333333", "0.3333333333333333"),
        ("extra", "[-999999999999999.0001]", "[-999999999999999.0]"),
        ("extra", "0.10000000000000001", "0.1"),
        ("extra", "1323460789004140544", "1323460789004140544"),
        ("tags", "null", "[]"),
        ("prices", "null", "{}"),
        ("prices", r#"{"7": {"Ok": 1}}"#, r#"{"7": {"Ok": 1}}"#),
        ("time", zoned, "\"2027-01-04T09:30:00+01:00\""),
        ("note", zoned, zoned),
        ("note", quoted, quoted),
    ] {
        assert_eq!(
            read(field, json).await.unwrap(),
            expected.parse::<Value>().unwrap()
        );
    }
}

#[tokio::test]
async fn wide_integer_passes_through_all_calls() {
    async fn collect(task: RunningTask) -> Result<[u128; 4], Error> {
        let input: u128 = task.message.value()?;
        Ok([
            task.step("keep", || async { Ok::<_, Error>(input) })
                .await?,
            task.call("desk", mq9::json(&input)).name("child").await?,
            task.ask_for("Which?").await?,
            task.wait_for("paid").await?,
        ])
    }
    let id = u128::MAX - 1;
    let simulation = Simulation::new(collect, mq9::json(&id))
        .subtask("desk", id)
        .answer("Which?", id)
        .signal_after("paid", DAY, id);
    let outcome = simulation.with_crashes().run().await;
    assert_eq!(outcome.result::<[u128; 4]>().unwrap(), [id; 4]);
}

#[tokio::test]
async fn late_answers_and_signals_miss_their_deadlines() {
    async fn wait(task: RunningTask) -> Result<(Option<u8>, bool), Error> {
        Ok((
            task.wait_for_within("paid", DAY).await?,
            task.approve("Ship?").timeout(DAY).await?,
        ))
    }
    for (delay, expected) in [(DAY / 2, (Some(5), true)), (DAY * 2, (None, false))] {
        let simulation = Simulation::new(wait, "go")
            .signal_after("paid", delay, 5)
            .answer_after("Ship?", delay, true);
        assert_eq!(
            simulation
                .run()
                .await
                .result::<(Option<u8>, bool)>()
                .unwrap(),
            expected
        );
    }
}

#[tokio::test]
async fn report_names_the_effect_outside_a_step() {
    static MAILS: AtomicUsize = AtomicUsize::new(0);
    static CHARGES: AtomicUsize = AtomicUsize::new(0);
    async fn charge(task: RunningTask) -> Result<usize, Error> {
        MAILS.fetch_add(1, SeqCst);
        task.step("charge", || async {
            Ok::<_, Error>(CHARGES.fetch_add(1, SeqCst))
        })
        .await
    }
    let simulation = Simulation::new(charge, "go")
        .effect("mails", || MAILS.load(SeqCst))
        .effect("charges", || CHARGES.load(SeqCst));
    let report = simulation.crash_report().await;
    let repeats = report
        .repeats
        .iter()
        .map(|each| (&*each.what, &*each.after, each.times));
    assert_eq!(
        Vec::from_iter(repeats),
        [("mails", "step 'charge'", 2), ("mails", "the last line", 2)]
    );
}

#[derive(Deserialize)]
struct Guest {
    #[serde(alias = "guest")]
    name: String,
    nights: Option<u32>,
}

async fn book(task: RunningTask) -> Result<String, Error> {
    let guests: Vec<Guest> = task.ask("Who?").await?;
    Ok(format!("{} {:?}", guests[0].name, guests[0].nights))
}

/// An alias is no missing field, and a text is read as JSON.
#[tokio::test]
async fn mistyped_answer_is_asked_again() {
    let outcome = Simulation::new(book, "")
        .answer("Who?", "19,90")
        .answer("Who?", r#"[{"name": "Ana", "night": 3}]"#)
        .answer("Who?", r#"[{"guest": "Ana", "nights": 3, "pet": "cat"}]"#);
    let outcome = outcome.run().await;
    assert_eq!(outcome.result::<String>().unwrap(), "Ana Some(3)");
    assert_eq!(outcome.questions.len(), 3);
}

#[tokio::test]
#[should_panic(expected = "it lacks nights, and has the unknown night")]
async fn refusal_names_the_field() {
    let answer = json!([{"name": "Ana", "night": 3}]);
    Simulation::new(book, "").answer("Who?", answer).run().await;
}

async fn refund(task: RunningTask) -> Result<String, Error> {
    task.approve("Refund?").approvers(["group:finance"]).await?;
    task.sleep("later", DAY).await?;
    let record = task.last_answer().unwrap();
    Ok(format!("{} for {}", record.user, record.on_behalf_of))
}

#[tokio::test]
async fn replay_knows_who_has_answered() {
    let ana = User::new("ana").groups(["finance"]).on_behalf_of("Bob");
    let outcome = Simulation::new(refund, "")
        .answer_by("Refund?", ana, true)
        .run()
        .await;
    assert_eq!(outcome.result::<String>().unwrap(), "ana for Bob");
}

#[tokio::test]
#[should_panic(expected = "eve is none of the approvers")]
async fn simulation_enforces_approvers() {
    Simulation::new(refund, "")
        .answer_by("Refund?", User::new("eve"), true)
        .run()
        .await;
}

#[test]
fn only_sets_are_sorted() {
    let sent = (HashSet::<u8>::from_iter(0..10), vec![2, 1]);
    let json = mq9::Json::new(&Some(sent)).unwrap();
    assert_eq!(json.to_string(), "[[0,1,2,3,4,5,6,7,8,9],[2,1]]");
}

#[derive(Deserialize)]
#[serde(tag = "kind")]
enum Booking {
    Room {
        #[serde(alias = "guestName")]
        guest_name: String,
        late_arrival: Option<bool>,
        #[serde(flatten)]
        price: Price,
    },
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Price {
    #[serde(default)]
    unit_price: u32,
}

/// serde names the fields of neither a variant nor a flattened struct.
#[tokio::test]
async fn other_spelling_of_a_hidden_field_is_asked_again() {
    let order = async |task: RunningTask| {
        let Booking::Room {
            guest_name,
            late_arrival,
            price,
        } = task.ask("Order?").await?;
        Ok::<_, Error>(format!(
            "{guest_name} {late_arrival:?} {}",
            price.unit_price
        ))
    };
    let mut simulation = Simulation::new(order, "");
    for (arrival, price) in [
        ("LateArrival", "unitPrice"),
        ("late_arrival", "UNIT_PRICE"),
        ("late_arrival", "unitPrice"),
    ] {
        let answer = json!({"kind": "Room", "guestName": "Ana", arrival: true, price: 5, "pet_name": {"a_b": 1}});
        simulation = simulation.answer("Order?", answer);
    }
    let outcome = simulation.run().await;
    assert_eq!(outcome.result::<String>().unwrap(), "Ana Some(true) 5");
    assert_eq!(outcome.questions.len(), 3);
}

#[tokio::test]
async fn typed_function_takes_all_bytes() {
    let size = mq9::typed(async |_, content: Vec<u8>| Ok::<_, Error>(content.len()));
    for content in [b"tea", b"\xff\0\x01"] {
        let outcome = Simulation::new(size.clone(), content).run().await;
        assert_eq!(outcome.result::<usize>().unwrap(), 3);
    }
}
