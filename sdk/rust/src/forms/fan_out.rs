//! A fan-out as the program writes it: its options, the keys of its items, and its first row.
//!
//! The row `NAME:start` fixes the limit and the order in which the items start. The *position* of
//! an item is its place in this order. coordinator.rs runs the items.

use std::collections::{HashMap, VecDeque};
use std::ops::ControlFlow;
use std::pin::Pin;

use serde::Serialize;
use serde_json::json;

use super::coordinator::{Coordinator, Results};
use super::decisions::{DONE, START, check_form_name};
use super::gates::OpenForm;
use crate::errors::Error;
use crate::keys::hex_digest;
use crate::message::Json;
use crate::replay::calls::Difference;
use crate::rows::input_json;
use crate::running_task::RunningTask;
use crate::scope::Scope;
use crate::steps::Pending;
use crate::wire::{integer, list, text};

const ITEMS_MAX: usize = 50_000; // the broker's limit for the rows of a task
const KEY_DIGITS: usize = 12;

/// Starts the function of the program for an item.
pub(super) type Function<'a, I, R> = Box<dyn FnMut(RunningTask, I) -> Pending<'a, R> + Send + 'a>;

/// Returns the digests that the items have without a key.
type ItemDigests<I> = fn(&[I]) -> Result<Vec<String>, Error>;

/// The keys of the items are their own JSON. [`Map::key`] replaces it.
pub struct ItemKeys;

/// The digests of the keys that [`Map::key`] has got.
pub struct GivenKeys(Result<Vec<String>, Error>);

/// Gives the items of a fan-out their keys.
#[diagnostic::on_unimplemented(note = "the items need `Serialize`, or else an `.opaque_key(...)`")]
pub trait Keys<I> {
    /// A digest for each item.
    fn digests(self, items: &[I]) -> Result<Vec<String>, Error>;
}

impl<I: Serialize> Keys<I> for ItemKeys {
    fn digests(self, items: &[I]) -> Result<Vec<String>, Error> {
        items.iter().map(digest_of).collect()
    }
}

impl<I> Keys<I> for GivenKeys {
    fn digests(self, _: &[I]) -> Result<Vec<String>, Error> {
        let (digests, mut first_indexes) = (self.0?, HashMap::new());
        for (index, digest) in digests.iter().enumerate() {
            if let Some(first) = first_indexes.insert(digest, index) {
                let reason =
                    format!("the items {first} and {index} of a fan-out have the same key");
                return Err(Error::invalid_request(reason));
            }
        }
        Ok(digests)
    }
}

fn digest_of(key: &impl Serialize) -> Result<String, Error> {
    Ok(hex_digest(
        &input_json(&Json::named(key, "key")?.0),
        KEY_DIGITS,
    ))
}

/// A fan-out that returns all results: [`RunningTask::map`].
#[must_use = "a call does nothing until it is awaited"]
pub struct Map<'a, I, R, K = ItemKeys> {
    plan: Plan<'a, I, R>,
    keys: K,
}

/// A fan-out whose results arrive one by one: [`RunningTask::as_completed`].
#[must_use = "a fan-out does nothing without `for_each`"]
pub struct AsCompleted<'a, I, R, K = ItemKeys>(Map<'a, I, R, K>);

struct Plan<'a, I, R> {
    scope: Scope,
    name: String,
    items: Vec<I>,
    function: Function<'a, I, R>,
    limit: Option<usize>,
    /// Set if the items have a key, which an earlier release may not have given them.
    digests_without_key: Option<ItemDigests<I>>,
}

impl RunningTask {
    /// Run a function for each item, and return the results in the order of the items:
    /// `task.map("pages", urls, |task, url| read_page(task, url)).limit(5).await?`
    ///
    /// The function is no step. It runs again in each replay, in a [`branch`](Self::branch) of its
    /// own, and can make any durable calls. If it returns an error, no further step starts, the
    /// running ones are stored, the other items are dropped, and the fan-out returns this error.
    /// If that ends the attempt, the next one continues all items.
    pub fn map<'a, I, R, F>(
        &self,
        name: &str,
        items: impl IntoIterator<Item = I>,
        mut function: impl FnMut(RunningTask, I) -> F + Send + 'a,
    ) -> Map<'a, I, R>
    where
        F: Future<Output = Result<R, Error>> + Send + 'a,
    {
        let plan = Plan {
            scope: self.scope(),
            name: name.into(),
            items: items.into_iter().take(ITEMS_MAX + 1).collect(), // an iterator can be endless
            function: Box::new(move |task, item| Box::pin(function(task, item))),
            limit: None,
            digests_without_key: None,
        };
        Map {
            plan,
            keys: ItemKeys,
        }
    }

    /// Like [`map`](Self::map), but [`for_each`](AsCompleted::for_each) gets each result when its
    /// item completes. The order is the same in each replay.
    pub fn as_completed<'a, I, R, F>(
        &self,
        name: &str,
        items: impl IntoIterator<Item = I>,
        function: impl FnMut(RunningTask, I) -> F + Send + 'a,
    ) -> AsCompleted<'a, I, R>
    where
        F: Future<Output = Result<R, Error>> + Send + 'a,
    {
        AsCompleted(self.map(name, items, function))
    }
}

impl<'a, I, R, K> Map<'a, I, R, K> {
    /// How many items run at a time; by default all. A waiting item keeps its place. A release
    /// changes the limit only for fan-outs that have not begun.
    pub fn limit(mut self, limit: usize) -> Self {
        self.plan.limit = Some(limit);
        self
    }

    /// What identifies an item in each run, such as its id; by default its whole JSON. A replay may
    /// have the items in another order, but other keys pause the task. Equal keys are an error.
    ///
    /// A release can add a key to a fan-out that has begun without one, whose items are then
    /// recognized by their JSON. For items without JSON, use [`opaque_key`](Self::opaque_key).
    pub fn key<T: Serialize>(mut self, key: impl FnMut(&I) -> T) -> Map<'a, I, R, GivenKeys>
    where
        I: Serialize,
    {
        self.plan.digests_without_key = Some(|items| ItemKeys.digests(items));
        self.opaque_key(key)
    }

    /// Like [`key`](Self::key), for items that do not implement `Serialize`.
    pub fn opaque_key<T: Serialize>(
        self,
        mut key: impl FnMut(&I) -> T,
    ) -> Map<'a, I, R, GivenKeys> {
        let digests = self
            .plan
            .items
            .iter()
            .map(|item| digest_of(&key(item)))
            .collect();
        Map {
            plan: self.plan,
            keys: GivenKeys(digests),
        }
    }
}

impl<'a, I, R, K> IntoFuture for Map<'a, I, R, K>
where
    I: Send + 'a,
    R: Send + 'a,
    K: Keys<I>,
{
    type Output = Result<Vec<R>, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send + 'a>>;

    fn into_future(self) -> Self::IntoFuture {
        let keys = self.keys.digests(&self.plan.items);
        Box::pin(async move {
            let (results, mut all) = (Results::default(), Vec::new());
            let (coordinator, indexes) = self.plan.start(keys, &results).await?;
            let collecting = async {
                while let Some((position, result)) = results.next().await? {
                    all.push((indexes[position], result));
                }
                Ok(())
            };
            coordinator.run_beside(collecting).await?;
            all.sort_unstable_by_key(|(index, _)| *index);
            Ok(all.into_iter().map(|(_, result)| result).collect())
        })
    }
}

impl<'a, I, R, K> AsCompleted<'a, I, R, K> {
    /// See [`Map::limit`].
    pub fn limit(self, limit: usize) -> Self {
        Self(self.0.limit(limit))
    }

    /// See [`Map::key`].
    pub fn key<T: Serialize>(self, key: impl FnMut(&I) -> T) -> AsCompleted<'a, I, R, GivenKeys>
    where
        I: Serialize,
    {
        AsCompleted(self.0.key(key))
    }

    /// See [`Map::opaque_key`].
    pub fn opaque_key<T: Serialize>(
        self,
        key: impl FnMut(&I) -> T,
    ) -> AsCompleted<'a, I, R, GivenKeys> {
        AsCompleted(self.0.opaque_key(key))
    }

    /// Run the items, and call `body` with each one and its result, in the order of completion.
    ///
    /// The items continue while `body` runs. `ControlFlow::Break` stops them like an error, but
    /// this then returns `Ok`.
    pub fn for_each<F>(
        self,
        mut body: impl FnMut(I, R) -> F + Send + 'a,
    ) -> Pin<Box<dyn Future<Output = Result<(), Error>> + Send + 'a>>
    where
        F: Future<Output = Result<ControlFlow<()>, Error>> + Send + 'a,
        I: Clone + Send + 'a,
        R: Send + 'a,
        K: Keys<I>,
    {
        let Map { plan, keys } = self.0;
        let (keys, items) = (keys.digests(&plan.items), plan.items.clone());
        Box::pin(async move {
            let results = &Results::default();
            let (coordinator, indexes) = plan.start(keys, results).await?;
            let looping = async move {
                while let Some((position, result)) = results.next().await? {
                    let item = items[indexes[position]].clone();
                    if body(item, result).await?.is_break() {
                        break;
                    }
                }
                Ok(())
            };
            coordinator.run_beside(looping).await
        })
    }
}

impl<'a, I, R: 'a> Plan<'a, I, R> {
    fn check(&self) -> Result<(), Error> {
        check_form_name(&self.name, "map")?;
        if self.limit == Some(0) {
            return Err(Error::invalid_request(
                "`limit` of a fan-out must be at least 1",
            ));
        }
        if self.items.len() > ITEMS_MAX {
            let reason =
                format!("a fan-out takes up to {ITEMS_MAX} items: split them among subtasks");
            return Err(Error::invalid_request(reason));
        }
        Ok(())
    }

    /// Record the start. Also returns the index of the item at each position.
    async fn start<'r>(
        self,
        keys: Result<Vec<String>, Error>,
        results: &'r Results<R>,
    ) -> Result<(Coordinator<'a, 'r, I, R>, Vec<usize>), Error> {
        let run = self.scope.run.clone();
        let keys = run.link.own_call(self.check().and(keys))?;
        let Self {
            scope,
            name,
            items,
            function,
            limit,
            digests_without_key,
        } = self;
        let limit = limit.unwrap_or(items.len());
        let choose = |id| std::future::ready(Ok(json!({"id": id, "limit": limit, "keys": keys})));
        let start = scope.decide(&format!("{name}{START}"), choose).await?;
        let recorded_keys = Vec::from_iter(list(&start["keys"]).iter().map(text));
        let indexes = indexes_for(&keys, &recorded_keys).or_else(|| {
            let earlier_keys = digests_without_key?(&items).ok()?;
            indexes_for(&earlier_keys, &recorded_keys)
        });
        let Some(indexes) = indexes else {
            let detail = format!("other items for {:?}", run.public_text(&name));
            let mismatch = Difference::Items.between(None, None).because(&detail);
            run.change(|state| state.or_pause::<()>(Err(mismatch)));
            return Err(run.halt().await);
        };
        let mut items = Vec::from_iter(items.into_iter().map(Some));
        let coordinator = Coordinator {
            scope: scope.branch(&text(&start["id"])),
            id: text(&start["id"]),
            done_name: format!("{name}{DONE}"),
            limit: integer(&start["limit"]) as usize,
            unstarted: indexes
                .iter()
                .filter_map(|index| items[*index].take())
                .enumerate()
                .collect(),
            function,
            running: Default::default(),
            open: Default::default(),
            ended: Vec::new(),
            results,
            form: OpenForm::new(&scope, None),
        };
        Ok((coordinator, indexes))
    }
}

/// The index of the item for each recorded key, or `None` if the items differ.
fn indexes_for(keys: &[String], recorded_keys: &[String]) -> Option<Vec<usize>> {
    if keys.len() != recorded_keys.len() {
        return None;
    }
    let mut indexes = HashMap::<_, VecDeque<_>>::new();
    for (index, key) in keys.iter().enumerate() {
        indexes.entry(key).or_default().push_back(index);
    }
    recorded_keys
        .iter()
        .map(|key| indexes.get_mut(key)?.pop_front())
        .collect()
}
